// Lints the dashboards and tests the linter.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';

import { BOARDS, file, text } from '../src/boards.js';
import { lintExpression, problems } from './lint.js';

const UIDS = BOARDS.map(({ uid }) => uid);

for (const board of BOARDS) {
  test(`${board.uid} passes lint`, () => assert.deepEqual(problems(board, UIDS), []));
  test(`${board.uid} matches its source (npm run build)`, () => {
    assert.equal(readFileSync(file(board), 'utf8'), text(board));
  });
}

test('lint detects violations', () => {
  const broken = structuredClone(BOARDS[0]);
  const [panel, other] = broken.panels.filter(({ type }) => type === 'stat');
  panel.id = other.id;
  panel.description = '';
  panel.fieldConfig.defaults.unit = 'apples';
  panel.options.colorMode = 'loud';
  panel.targets[0].expr = 'ashlar_cluster_nodes{cluster="$nowhere"}';
  Object.assign(other.targets[0], { range: true, expr: 'topk(5, ashlar_cluster_nodes)' });
  broken.refresh = 30;
  const found = problems(broken, UIDS.slice(0, 1)).join('\n');
  for (const word of [
    'duplicate',
    'description',
    'unit',
    'colorMode',
    'nowhere',
    'each step',
    'refresh',
    'ashlar-volume',
  ]) {
    assert.match(found, new RegExp(word));
  }
});

test('rate functions are required for counters and rejected for gauges', () => {
  assert.deepEqual(lintExpression('sum(rate(ashlar_volume_errors_total[5m])) / max(ashlar_connections)'), []);
  for (const wrong of ['rate(ashlar_connections[5m])', 'sum(ashlar_volume_errors_total)', 'ashlar_nothing']) {
    assert.equal(lintExpression(wrong).length, 1, wrong);
  }
});
