// Renders the chart and parses its manifests.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { fileURLToPath } from 'node:url';

import { parseAllDocuments } from 'yaml';

import { run } from '../../grafana/test/programs.js';

export const repoPath = (path) => fileURLToPath(new URL(`../../../${path}`, import.meta.url));

export const CHART = repoPath('ops/helm/ashlar');

// Renders the chart with the given Helm options for the oldest supported Kubernetes version.
export const render = (...options) =>
  run('helm', 'template', 'ashlar', CHART, '--namespace', 'ashlar', '--kube-version', '1.30', ...options);

export function objects(text) {
  const documents = parseAllDocuments(text);
  for (const { errors } of documents) if (errors.length) throw errors[0];
  return documents.map((document) => document.toJS()).filter(Boolean);
}

export function assertGolden(name, text) {
  const golden = repoPath(`ops/helm/test/golden/${name}`);
  if (process.env.GOLDEN === 'write') writeFileSync(golden, text);
  assert.equal(text, readFileSync(golden, 'utf8'), 'if intended, run ops/scripts/check-helm --write');
}
