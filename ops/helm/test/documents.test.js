// Checks the commands in docs/how-to/kubernetes.md against the chart, kubectl and Helm.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { test } from 'node:test';

import { tempDir, run } from '../../grafana/test/programs.js';
import { CHART, objects, repoPath, render } from './chart.js';
import { brokenReferences } from './references.js';
import { schemaErrors } from './schemas.js';

const TEXT = readFileSync(repoPath('docs/how-to/kubernetes.md'), 'utf8');

// A command may include a here-document or continue after a pipe.
const COMMAND = /^( {4,})((?:kubectl|helm) (?:.* << 'END'\n[^]*?\n *END$|(?:.*\|\n)*.*))/gm;
const COMMANDS = [...TEXT.matchAll(COMMAND)].map(([, indent, command]) => command.replaceAll(`\n${indent}`, '\n'));

// Commands run in a directory with placeholders for the files that `ashlar credential create` writes.
const credentials = tempDir();
for (const name of ['controller', 'node']) writeFileSync(`${credentials}/${name}.json`, '{}');
const YAML_BLOCK = /(?<=```yaml\n)[^]*?(?=```)/g;
const VALUES = TEXT.match(YAML_BLOCK);
const shell = (command) => run('bash', '-c', `set -eo pipefail; cd ${credentials}; ${command}`);

test('options and subcommands exist', () => {
  // Appending --help validates the arguments without running the command.
  const helpOnly = (program) => `${program}() {
    local words=()
    for word; do [ "$word" != -- ] || break; words+=("$word"); done
    command ${program} "\${words[@]}" --help > /dev/null
  }`;
  assert.ok(COMMANDS.length > 15, 'expected more commands in the document');
  for (const command of COMMANDS) shell(`${helpOnly('kubectl')}; ${helpOnly('helm')}; ${command}`);
});

test('documented Secrets match those that the chart mounts', () => {
  const secrets = COMMANDS.filter((command) => /^kubectl .* create secret [^|]*$/.test(command));
  const created = secrets.flatMap((command) => objects(shell(`${command} --dry-run=client --output yaml`)));

  const install = COMMANDS.findLast((command) => command.startsWith('helm install '));
  const all = objects(shell(`cd ${repoPath('')}; ${install.replace('install', 'template')}`));
  const required = all.flatMap(({ spec }) => {
    const { containers, volumes } = spec?.template?.spec ?? { containers: [], volumes: [] };
    const [file] = containers.flatMap(({ args }) => args).flatMap((word) => word.match(/(?<=^--api=.*\/)[^/]*$/) ?? []);
    return volumes.filter(({ secret }) => secret).map(({ secret }) => [secret.secretName, file]);
  });
  assert.equal(required.length, 2);
  assert.deepEqual(created.map(({ metadata, data }) => [metadata.name, ...Object.keys(data)]).sort(), required.sort());

  const namespaces = new Set([...created, ...all].map(({ metadata }) => metadata.namespace).filter(Boolean));
  assert.equal(namespaces.size, 1);
});

test('documented installation runs storage pods on the labeled nodes', () => {
  const install = COMMANDS.find((command) => command.startsWith('helm upgrade --install '));
  writeFileSync(`${credentials}/ashlar.yaml`, VALUES[0]);
  const all = objects(shell(install.replace('upgrade --install', 'template').replace('ops/helm/ashlar', CHART)));
  const storage = all.find(({ kind, metadata }) => kind === 'DaemonSet' && metadata.name === 'ashlar-storage');
  const label = COMMANDS.find((command) => command.startsWith('kubectl label nodes ')).split(' ').at(-1);
  assert.deepEqual(Object.entries(storage.spec.template.spec.nodeSelector), [label.split('=')]);
});

test('example manifests and values are valid', () => {
  const manifests = COMMANDS.flatMap((command) => command.match(/(?<=<< 'END'\n)[^]*(?=\nEND)/) ?? []);
  const example = manifests.flatMap(objects);
  assert.deepEqual(schemaErrors(example), []);

  writeFileSync(`${credentials}/values.yaml`, VALUES.at(-1));
  for (const options of [['--set', 'image=x'], ['--values', `${credentials}/values.yaml`]]) {
    const all = objects(render(...options));
    assert.deepEqual([...schemaErrors(all), ...brokenReferences(all)], []);
    const classes = all.filter(({ kind }) => kind === 'StorageClass').map(({ metadata }) => metadata.name);
    assert.ok(classes.includes(example.find(({ kind }) => kind === 'PersistentVolumeClaim').spec.storageClassName));
  }
});

test('values in the operations guide are valid', () => {
  for (const values of readFileSync(repoPath('docs/how-to/kubernetes-operations.md'), 'utf8').match(YAML_BLOCK)) {
    writeFileSync(`${credentials}/values.yaml`, values);
    const all = objects(render('--set', 'image=x', '--values', `${credentials}/values.yaml`));
    assert.deepEqual([...schemaErrors(all), ...brokenReferences(all)], []);
  }
});
