// Checks the rendered chart against golden files and the Kubernetes schemas.

import assert from 'node:assert/strict';
import { readFileSync, readdirSync } from 'node:fs';
import { test } from 'node:test';

import { parse } from 'yaml';

import { tempDir, run } from '../../grafana/test/programs.js';
import { CHART, assertGolden, objects, repoPath, render } from './chart.js';
import { brokenReferences } from './references.js';
import { schemaErrors } from './schemas.js';

const read = (path) => readFileSync(repoPath(path), 'utf8');

// These objects embed files from ops, and are compared with those instead of the golden files.
const isEmbeddedFile = (document) => /^(kind: PrometheusRule$|  \S+\.json: )/m.test(document);

const SNAPSHOT_CRDS = ['--api-versions', 'snapshot.storage.k8s.io/v1'];
const GROUP_CRDS = ['--api-versions', 'groupsnapshot.storage.k8s.io/v1'];

for (const file of readdirSync(repoPath('ops/helm/test/values'))) {
  test(`${file} renders valid manifests that match the golden file`, () => {
    const cluster = file === 'full.yaml' ? ['--kube-version', '1.35', ...SNAPSHOT_CRDS, ...GROUP_CRDS] : [];
    const text = render('--values', repoPath(`ops/helm/test/values/${file}`), ...cluster);
    const all = objects(text);
    assert.deepEqual(schemaErrors(all), []);
    assert.deepEqual(brokenReferences(all), []);

    assertGolden(file, text.split(/^---\n/m).filter((document) => !isEmbeddedFile(document)).join('---\n'));
  });
}

test('packaged chart contains the rules, alerts and dashboards from ops', () => {
  const packed = tempDir();
  run('helm', 'package', CHART, '--destination', packed);
  const options = ['--set', 'image=x,monitoring.rules=true,monitoring.dashboards=true'];
  const rendered = objects(run('helm', 'template', 'ashlar', `${packed}/${readdirSync(packed)[0]}`, ...options));

  const groups = ['rules', 'alerts'].flatMap((name) => parse(read(`ops/prometheus/ashlar.${name}.yml`)).groups);
  assert.deepEqual(rendered.find(({ kind }) => kind === 'PrometheusRule').spec, { groups });

  const boards = readdirSync(repoPath('ops/grafana/dashboards'));
  const expected = boards.map((name) => [name, read(`ops/grafana/dashboards/${name}`)]);
  const maps = rendered.filter(({ kind, data }) => kind === 'ConfigMap' && data);
  assert.deepEqual(Object.fromEntries(maps.flatMap(({ data }) => Object.entries(data))), Object.fromEntries(expected));
});

test('capacity is tracked only with topology keys', () => {
  for (const [values, isTracked] of [['image=x', false], ['image=x,topology={zone}', true]]) {
    const text = render('--set', values, '--kube-version', '1.35');
    assert.equal(objects(text).find(({ kind }) => kind === 'CSIDriver').spec.storageCapacity, isTracked);
    assert.equal(text.includes('--enable-capacity'), isTracked);
  }
});

test('storage pods request a CPU per data core, unless the values say otherwise', () => {
  const cpu = (values) => {
    const all = objects(render('--set', `image=x,storage.devices={/dev/a},storage.cores=6${values}`));
    const pod = all.find(({ kind, metadata }) => kind === 'DaemonSet' && metadata.name === 'ashlar-storage');
    const { containers, initContainers = [] } = pod.spec.template.spec;
    return [...containers, ...initContainers].find(({ name }) => name === 'ashlard').resources.requests.cpu;
  };
  assert.deepEqual([cpu(''), cpu(',storage.resources.requests.cpu=500m')], ['6', '500m']);
});

test('the controller runs as any user', () => {
  const user = (value) => {
    const all = objects(render('--set', `image=x,controller.user=${value}`));
    return all.find(({ kind }) => kind === 'Deployment').spec.template.spec.securityContext.runAsUser;
  };
  assert.deepEqual([user('1000680000'), user('null')], [1000680000, undefined]);
});

test('storage values that would break the pods are rejected', () => {
  const refused = (values, error) => assert.throws(() => render('--set', `image=x,${values}`), error);
  refused('storage.devices={/dev/a;reboot}', /does not match pattern/);
  refused('storage.devices={/mnt/not-mounted}', /does not match pattern/);
  refused('storage.network=eth1', /does not match pattern/);
  refused('storage.seeds={$(reboot):1}', /does not match pattern/);
  refused('storage.devices={/dev/a},node.secret=ashlar-admin', /must differ/);
  refused('storage.devices={/dev/a},console.enabled=true,console.secret=ashlar-admin', /must differ/);
});

test('storage nodes are selected by a label that kubelets cannot set', () => {
  const select = (label) => {
    const selector = JSON.stringify({ 'node-restriction.kubernetes.io/ashlar-storage': null, [label]: 'true' });
    render('--set', 'image=x,storage.devices={/dev/a}', '--set-json', `storage.nodeSelector=${selector}`);
  };
  select('example.node-restriction.kubernetes.io/disks');
  for (const label of ['a.example/storage', 'no-node-restriction.kubernetes.io/a', 'node-restriction.kubernetes.io']) {
    assert.throws(() => select(label), /could label itself/);
  }
});

test('only the storage pods may use Secrets, and only in the namespace of the release', () => {
  const cluster = ['--kube-version', '1.35', ...SNAPSHOT_CRDS, ...GROUP_CRDS];
  const all = objects(render('--values', repoPath('ops/helm/test/values/full.yaml'), ...cluster));
  const coversSecrets = ({ resources }) => resources.includes('secrets') || resources.includes('*');
  const roles = all.filter(({ kind, rules }) => kind.endsWith('Role') && rules.some(coversSecrets));
  assert.deepEqual(roles.map(({ kind, metadata }) => `${kind} ${metadata.name}`), ['Role ashlar-storage']);
  const bindings = all.filter(({ roleRef }) => roleRef?.kind === 'Role' && roleRef.name === 'ashlar-storage');
  assert.deepEqual(bindings.flatMap(({ subjects }) => subjects.map(({ name }) => name)), ['ashlar-storage']);
});

test('the controller and fencing pods run on the storage nodes by default', () => {
  const labels = (values) =>
    objects(render('--set', `image=x,fencing.enabled=true${values}`))
      .filter(({ kind }) => kind === 'Deployment')
      .flatMap(({ spec }) => Object.keys(spec.template.spec.nodeSelector ?? {}));
  const storage = 'node-restriction.kubernetes.io/ashlar-storage';
  assert.deepEqual(labels(''), []);
  assert.deepEqual(labels(',storage.devices={/dev/a}'), [storage, storage]);
  assert.deepEqual(labels(',storage.devices={/dev/a},controller.nodeSelector.own=a'), ['own', 'own']);
});

test('topology is rejected before Kubernetes 1.35', () => {
  const on = (version) => render('--set', 'image=x,topology={zone}', '--kube-version', version);
  assert.throws(() => on('1.34.9'), /requires Kubernetes 1.35/);
  on('1.35.0-gke.1');
});

test('a strictly local class needs node topology, which works before Kubernetes 1.35', () => {
  const values = 'image=x,storageClasses[0].name=local,storageClasses[0].parameters.locality=strict';
  assert.throws(() => render('--set', values), /add node to topology/);
  const text = render('--set', `${values},topology={node}`, '--kube-version', '1.34.9');
  assert.match(text, /--topology=csi.ashlar.io\/node=/);
  assert.doesNotMatch(text, /topology.kubernetes.io\/node/);
});

// Runs the script of the ashlard container in a temporary directory, with a stub for ashlard.
function startStorageNode(values, node, { root = tempDir(), prelude = '' } = {}) {
  const { spec } = objects(render('--set', `image=x,${values}`)).find(
    ({ kind, metadata }) => kind === 'DaemonSet' && metadata.name === 'ashlar-storage',
  );
  const [shell, options, script] = spec.template.spec.containers[0].command;
  const local = script.replaceAll(/\/(etc|run|var\/lib)\/ashlar/g, root).replace('exec ashlard', 'true');
  run('env', `NODE_NAME=${node}`, 'NODE_IP=192.0.2.1', shell, options, prelude + local);
  return (name) => readFileSync(`${root}/${name}`, 'utf8');
}

test('storage pod reports only readable devices', () => {
  const file = startStorageNode('storage.devices={/dev/missing,/dev/zero}', 'a');
  assert.equal(file('readable-devices'), '/dev/zero\n');
});

test('metrics of the storage pods need the token that their PodMonitor sends', () => {
  const values = 'storage.devices={/dev/zero},monitoring.storagePods=true';
  const all = objects(render('--set', `image=x,${values}`));
  const find = (wanted) => all.find(({ kind, metadata }) => kind === wanted && metadata.name === 'ashlar-storage');
  const { name, key } = find('PodMonitor').spec.podMetricsEndpoints[0].authorization.credentials;
  const { volumes, containers } = find('DaemonSet').spec.template.spec;
  const volume = volumes.find(({ secret }) => secret?.secretName === name);
  const { mountPath } = containers[0].volumeMounts.find((mount) => mount.name === volume.name);
  assert.ok(startStorageNode(values, 'a')('ashlard.toml').includes(`token_file = "${mountPath}/${key}"`));
  assert.ok(containers[1].args.includes(`--metrics-secret=${name}`));
});

test('storage pod fails on a node that the values do not cover', () => {
  assert.throws(() => startStorageNode('storage.nodeDevices.a={/dev/zero}', 'b'), /b is not in storage.nodeDevices/);
});

test('storage pod listens on the storage network, where the Service is no seed', () => {
  const addresses = (values) =>
    startStorageNode(`storage.devices={/dev/zero}${values}`, 'a')('ashlard.toml').match(/[^"]*:\d+(?=")/g).join(' ');
  assert.equal(addresses(''), '192.0.2.1:9420 192.0.2.1:4420 192.0.2.1:4421 ashlar-storage.ashlar.svc:4421');
  assert.equal(addresses(',storage.network=127.0.0.0/8'), '192.0.2.1:9420 127.0.0.1:4420 127.0.0.1:4421');
  assert.match(addresses(',storage.fallbackNetwork=127.0.0.0/8'), / 192.0.2.1:4421 127.0.0.1:4421 ashlar-/);
  assert.equal(addresses(',storage.fallbackNetwork=203.0.113.0/32'), addresses(''));
  assert.match(addresses(',storage.seeds={seed:1}'), /1:4421 seed:1$/);
  assert.throws(() => addresses(',storage.network=203.0.113.0/32'), /a has no address in storage.network/);
});

test('storage pod with two networks keeps the addresses of links that are down', () => {
  const values = 'storage.devices={/dev/zero},storage.network=fd00::/64,storage.fallbackNetwork=10.0.0.0/24';
  const listen = (root, ip) =>
    /^listen = (.*)/m.exec(startStorageNode(values, 'a', { root, prelude: `ip() { ${ip}; }\n` })('ashlard.toml'))[1];
  const up = 'case ${*: -1} in fd*) echo 3: b inet6 fd00::1/64 ;; *) echo 2: a inet 10.0.0.1/24 ;; esac';
  const root = tempDir();
  assert.throws(() => listen(root, 'true'), /a has no address in storage.network/);
  for (const ip of [up, 'true']) assert.equal(listen(root, ip), '["[fd00::1]:4421", "10.0.0.1:4421"]');
});

test('long node names are shortened and stay distinct', () => {
  const config = (node) => startStorageNode('storage.devices={/dev/zero}', node)('ashlard.toml');
  const name = (node) => /^name = "(.*)"/m.exec(config(node))[1];
  const longest = 'n'.repeat(63);
  assert.equal(name(longest), longest);
  // The drain guard's tests have the same sample.
  assert.equal(name(`${longest}n`), `${'n'.repeat(54)}-b2d232f9`);
  assert.equal(name(`${longest}1`).length, 63);
  assert.notEqual(name(`${longest}1`), name(`${longest}2`));
});

test('the sidecars use VolumeAttributesClasses only where Kubernetes serves them', () => {
  for (const [version, isEnabled] of [['1.33.4', false], ['1.34.0-gke.1', true]]) {
    const text = render('--values', repoPath('ops/helm/test/values/minimal.yaml'), '--kube-version', version);
    assert.equal(text.split(`VolumeAttributesClass=${isEnabled}`).length - 1, 2);
  }
});

test('snapshots and group snapshots are enabled only where their CRDs exist', () => {
  const enabled = (...crds) =>
    render('--set', 'image=x', ...crds).match(/(?<=^kind: ).*Snapshot.*|CSIVolumeGroupSnapshot=.*/gm);
  assert.equal(enabled(), null);
  assert.deepEqual(enabled(...SNAPSHOT_CRDS), ['CSIVolumeGroupSnapshot=false', 'VolumeSnapshotClass']);
  const all = ['CSIVolumeGroupSnapshot=true', 'VolumeGroupSnapshotClass', 'VolumeSnapshotClass'];
  assert.deepEqual(enabled(...SNAPSHOT_CRDS, ...GROUP_CRDS), all);
});

test('snapshot metadata is rejected without its prerequisites', () => {
  const values = ['--set', 'image=x,snapshotMetadata.enabled=true'];
  assert.throws(() => render(...values), /requires the VolumeSnapshot CRDs/);
  assert.throws(() => render(...values, ...SNAPSHOT_CRDS), /caCertificate is required/);
});

test('unknown values are rejected', () => {
  // Every object that lists properties must forbid others. Objects without a list are passed through to Kubernetes.
  const open = [];
  const visit = (schema, path) => {
    if (schema.properties && schema.additionalProperties !== false) open.push(path);
    for (const [name, inner] of Object.entries(schema.properties ?? {})) visit(inner, `${path}.${name}`);
    if (schema.items) visit(schema.items, `${path}[]`);
  };
  visit(JSON.parse(read('ops/helm/ashlar/values.schema.json')), 'values');
  assert.deepEqual(open, []);
  assert.throws(() => render('--set', 'image=x,node.secrets=y'), /additional properties 'secrets' not allowed/);
});

test('chart version matches Cargo.toml and helm lint passes', () => {
  const [, version] = /^version = "(.*)"$/m.exec(read('Cargo.toml'));
  const chart = parse(read('ops/helm/ashlar/Chart.yaml'));
  assert.deepEqual([chart.version, chart.appVersion], [version, version]);
  run('helm', 'lint', '--strict', CHART, '--set', 'image=x');
});
