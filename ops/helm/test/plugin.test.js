// Renders all values that reach ashlar-csi into golden/plugin.json, which its own tests then parse (chart_tests.rs).

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { test } from 'node:test';

import { tempDir } from '../../grafana/test/programs.js';
import { CHART, assertGolden, objects, repoPath, render } from './chart.js';

const SCHEMA = JSON.parse(readFileSync(`${CHART}/values.schema.json`, 'utf8'));

// Returns every value of an enumeration, the ends of a range, and the examples of a string.
function samples(name, schema) {
  const { type, minimum, maximum, examples, ...rest } = SCHEMA.definitions[schema.$ref?.split('/').at(-1)] ?? schema;
  if (rest.enum) return rest.enum;
  const byType = { boolean: [true, false], integer: [minimum, maximum], string: examples ?? [undefined] };
  const values = [type].flat().flatMap((each) => byType[each]);
  assert.ok(!values.includes(undefined), `the schema of ${name} needs a minimum and a maximum, or examples`);
  return values;
}

function renderValues(values) {
  const file = `${tempDir()}/values.json`;
  writeFileSync(file, JSON.stringify(values));
  const cluster = ['--kube-version', '1.35', '--api-versions', 'snapshot.storage.k8s.io/v1'];
  return objects(render('--values', repoPath('ops/helm/test/values/full.yaml'), '--values', file, ...cluster));
}

// Returns the rendered values of each StorageClass parameter.
function renderParameters() {
  const { properties } = SCHEMA.properties.storageClasses.items.properties.parameters;
  const pairs = Object.entries(properties).flatMap(([key, schema]) => samples(key, schema).map((value) => [key, value]));
  const storageClasses = pairs.map(([key, value], index) => ({ name: `class-${index}`, parameters: { [key]: value } }));
  const all = renderValues({ storageClasses, topology: ['node'] });
  const rendered = {};
  for (const [index, [key, value]] of pairs.entries()) {
    const { parameters } = all.find(({ metadata }) => metadata.name === `class-${index}`);
    assert.deepEqual(parameters, { [key]: String(value) });
    rendered[key] = [...new Set([...(rendered[key] ?? []), parameters[key]])];
  }
  return rendered;
}

// Returns the command lines of ashlar-csi, with each sample of each value that is not a list or a free string.
function renderCommands() {
  const rounds = [];
  const visit = (schema, path) => {
    for (const [name, inner] of Object.entries(schema.properties ?? {})) visit(inner, [...path, name]);
    if (!(schema.enum || schema.examples || schema.type === 'boolean') || path.at(-1) === 'enabled') return;
    for (const [index, value] of samples(path.join('.'), schema).entries()) {
      rounds[index] ??= {};
      path.slice(0, -1).reduce((parent, name) => (parent[name] ??= {}), rounds[index])[path.at(-1)] = value;
    }
  };
  visit(SCHEMA, []);
  const containers = rounds.flatMap(renderValues).flatMap(({ spec }) => spec?.template?.spec.containers ?? []);
  const lines = containers.flatMap(({ name, command, args }) => {
    if (name === 'bootstrap') return [['ashlar-csi', name, ...args]];
    return command?.[0] === 'ashlar-csi' ? [[...command, ...args]] : [];
  });
  return [...new Set(lines.map((words) => words.join(' ').replaceAll(/\$\(\w+\)/g, 'variable')))];
}

test('values reach the plugin unchanged', () => {
  const rendered = { parameters: renderParameters(), commands: renderCommands() };
  assertGolden('plugin.json', `${JSON.stringify(rendered, null, 2)}\n`);
});
