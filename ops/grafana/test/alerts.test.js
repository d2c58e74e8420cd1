// Tests that alerts fire when expected and link to runbooks.

import assert from 'node:assert/strict';
import { readFileSync, readdirSync } from 'node:fs';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';

import { run } from './programs.js';
import { lintExpression } from './lint.js';

const repoPath = (path) => fileURLToPath(new URL(`../../../${path}`, import.meta.url));
const ALERTS = readFileSync(repoPath('ops/prometheus/ashlar.alerts.yml'), 'utf8');
const RULES = readFileSync(repoPath('ops/prometheus/ashlar.rules.yml'), 'utf8');
const NAMES = new Set([...ALERTS.matchAll(/- alert: (\w+)/g)].map(([, name]) => name));

test('each alert fires when expected and not earlier', () => {
  run('promtool', 'test', 'rules', repoPath('ops/prometheus/ashlar.test.yml'));
  const tested = readFileSync(repoPath('ops/prometheus/ashlar.test.yml'), 'utf8');
  for (const name of NAMES) assert.match(tested, new RegExp(`- alertname: ${name}\n`), name);
});

test('each alert has a runbook, and the other runbooks are linked from that of incidents', () => {
  const linked = new Set([...ALERTS.matchAll(/runbook_url: docs\/runbooks\/(\w+)\.md/g)].map(([, name]) => name));
  assert.deepEqual([...linked].sort(), [...NAMES].sort());
  const index = readFileSync(repoPath('docs/runbooks/AshlarIncident.md'), 'utf8');
  for (const [, name] of index.matchAll(/\]\((\w+)\.md\)/g)) linked.add(name);
  const runbooks = readdirSync(repoPath('docs/runbooks')).map((file) => file.replace('.md', ''));
  assert.deepEqual(runbooks.sort(), [...linked].sort());
});

test('rules use documented metrics according to their types', () => {
  assert.deepEqual(lintExpression(`${ALERTS}${RULES}`.replace(/(cluster|incident|pool):\w+:\w+/g, '')), []);
});

test('rules select only documented condition kinds', () => {
  const kinds = readFileSync(repoPath('docs/reference/health.md'), 'utf8');
  for (const [, selected] of `${ALERTS}${RULES}`.matchAll(/kind!?=~?"(.+?)"/g)) {
    for (const kind of selected.split('|')) assert.ok(kinds.includes(`| \`${kind}\` |`), kind);
  }
});

test('the example configurations are valid', () => {
  run('promtool', 'check', 'config', repoPath('ops/prometheus/prometheus.yml'));
  run('amtool', 'check-config', repoPath('ops/prometheus/alertmanager.yml'));
});
