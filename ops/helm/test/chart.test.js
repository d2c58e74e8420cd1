// The chart makes what was looked at and committed, and Kubernetes takes it.

import assert from 'node:assert/strict';
import { readFileSync, readdirSync, writeFileSync } from 'node:fs';
import { test } from 'node:test';

import { parse } from 'yaml';

import { folder, run } from '../../grafana/test/programs.js';
import { CHART, objects, place, render } from './chart.js';
import { loose } from './references.js';
import { misfits } from './schemas.js';

const read = (path) => readFileSync(place(path), 'utf8');

// Made of files that are committed elsewhere: they are compared with those.
const isCopy = (document) => /^kind: (ConfigMap|PrometheusRule)$/m.test(document);

for (const file of readdirSync(place('ops/helm/test/values'))) {
  test(`values of ${file} make what Kubernetes takes, and what is committed`, () => {
    const text = render('--values', place(`ops/helm/test/values/${file}`));
    const all = objects(text);
    assert.deepEqual(misfits(all), []);
    assert.deepEqual(loose(all), []);

    const made = text.split(/^---\n/m).filter((document) => !isCopy(document)).join('---\n');
    const golden = place(`ops/helm/test/golden/${file}`);
    if (process.env.GOLDEN === 'write') writeFileSync(golden, made);
    assert.equal(made, readFileSync(golden, 'utf8'), 'if it is meant so: ops/scripts/check-helm --write');
  });
}

test('rules, alerts and dashboards are those of ops, in a packaged chart too', () => {
  const packed = folder();
  run('helm', 'package', CHART, '--destination', packed);
  const options = ['--set', 'image=x,monitoring.rules=true,monitoring.dashboards=true'];
  const made = objects(run('helm', 'template', 'ashlar', `${packed}/${readdirSync(packed)[0]}`, ...options));

  const groups = ['rules', 'alerts'].flatMap((name) => parse(read(`ops/prometheus/ashlar.${name}.yml`)).groups);
  assert.deepEqual(made.find(({ kind }) => kind === 'PrometheusRule').spec, { groups });

  const boards = readdirSync(place('ops/grafana/dashboards'));
  const expected = boards.map((name) => [name, read(`ops/grafana/dashboards/${name}`)]);
  const maps = made.filter(({ kind }) => kind === 'ConfigMap');
  assert.deepEqual(Object.fromEntries(maps.flatMap(({ data }) => Object.entries(data))), Object.fromEntries(expected));
});

test('values that nothing reads are refused', () => {
  // An object either lists what it may have, or is one of Kubernetes' own.
  const open = [];
  const look = (schema, path) => {
    if (schema.properties && schema.additionalProperties !== false) open.push(path);
    for (const [name, inner] of Object.entries(schema.properties ?? {})) look(inner, `${path}.${name}`);
    if (schema.items) look(schema.items, `${path}[]`);
  };
  look(JSON.parse(read('ops/helm/ashlar/values.schema.json')), 'values');
  assert.deepEqual(open, []);
  assert.throws(() => render('--set', 'image=x,node.secrets=y'), /additional properties 'secrets' not allowed/);
});

test('chart has the version of what it installs, and no faults that Helm knows', () => {
  const [, version] = /^version = "(.*)"$/m.exec(read('Cargo.toml'));
  const chart = parse(read('ops/helm/ashlar/Chart.yaml'));
  assert.deepEqual([chart.version, chart.appVersion], [version, version]);
  run('helm', 'lint', '--strict', CHART, '--set', 'image=x');
});
