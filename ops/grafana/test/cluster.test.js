// Tests dashboards, rules and runbooks against a real cluster under load and faults.

import assert from 'node:assert/strict';
import { appendFileSync, closeSync, openSync, readFileSync, rmSync, truncateSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { before, test } from 'node:test';
import { fileURLToPath } from 'node:url';

import { BOARDS } from '../src/boards.js';
import {
  NODES,
  ashlar,
  useNode,
  file,
  isHealthy,
  pidOf,
  startCluster,
  startPrometheus,
  ashlarJson,
  volume,
} from './cluster.js';
import { PANELS, color, substitute } from './display.js';
import { STEP_S, largeHistory } from './large-cluster.js';
import { startAlertmanager } from './alertmanager.js';
import { onCleanup, eventually, tempDir, run, start } from './programs.js';
import { commands } from './runbooks.js';

const MIB = 1 << 20;
const WRITTEN = 16 * MIB;
const COMMAND = 64 << 10;
const repoPath = (path) => fileURLToPath(new URL(`../../../${path}`, import.meta.url));

const home = tempDir();
const startTime = Date.now() / 1000;
let metrics;
let prometheus;
// `idle` has no replica of the volume. `dead` is the primary that the tests stop.
let idle;
let dead;

const MAIN = { cluster: 'main', __rate_interval: '10s', __range: '10m', __interval: '5s' };

// Creates a zero-filled file.
function zeros(path, bytes) {
  closeSync(openSync(path, 'w'));
  truncateSync(path, bytes);
  return path;
}

// Returns the current samples of a panel.
async function panelSamples(board, title, names) {
  const { targets } = PANELS[`${board}: ${title}`];
  return (
    await Promise.all(targets.map(({ expr }) => prometheus.query(substitute(expr, { ...MAIN, ...names }))))
  ).flat();
}

async function value(expression) {
  const [sample] = await prometheus.query(expression);
  return sample && Number(sample.value[1]);
}

// Computes the expected panel values from the API.
function expected() {
  const { volumes } = ashlarJson('volume', 'list');
  const nodes = ashlarJson('node', 'list').nodes.filter(({ unreachable }) => !unreachable);
  const devices = ashlarJson('device', 'list').devices.filter(({ node }) =>
    nodes.some((item) => item.display_name === node),
  );
  const working = devices.filter(({ health }) => health === 'DEVICE_HEALTH_HEALTHY');
  const { leader_id: leader, members, tolerated_failures: tolerated } = ashlarJson('cluster', 'status');
  const served = volumes.filter(({ health }) => health !== 'VOLUME_HEALTH_UNAVAILABLE');
  const inSync = ({ replicas }) => replicas.filter((item) => !item.segments_offline && !item.segments_resyncing).length;
  const db = volumes.find(({ display_name: name }) => name === 'db');
  const sum = (list, key) => list.reduce((total, item) => total + item[key], 0);
  const used = (list) => sum(list, 'used_bytes') / (sum(list, 'used_bytes') + sum(list, 'free_bytes'));
  const pools = nodes.flatMap(({ pools }) => pools);
  const ifAllUp = (share) => (nodes.length === NODES.length ? [share] : []);
  return {
    'cluster: Unavailable volumes': [volumes.length - served.length],
    'cluster: Unreachable nodes': [NODES.length - nodes.length],
    'cluster: Volumes without redundancy': [
      served.filter((item) => inSync(item) === 1 && item.spec.replica_count > 1).length,
    ],
    'cluster: Degraded volumes': [served.filter(({ health }) => health !== 'VOLUME_HEALTH_HEALTHY').length],
    'cluster: Failed devices': [devices.length - working.length],
    'cluster: Used capacity': ifAllUp(used(working)),
    'cluster: Provisioned capacity': ifAllUp(sum(pools, 'provisioned_bytes') / sum(pools, 'capacity_bytes')),
    'node: Nodes down': [NODES.length - nodes.length],
    'node: Volumes served': [served.length],
    'volume: In-sync replicas': [inSync(db), db.spec.replica_count],
    // No data was written to other volumes.
    'volume: Usage and size': [working.find(({ node }) => node === db.primary_node).used_bytes, db.size_bytes],
    'device: Space used': working.map((device) => used([device])),
    'control: Leader': [Number(leader > 0)],
    'control: Voters': [members.filter(({ role }) => role === 'MEMBER_ROLE_VOTER').length],
    'control: Tolerated failures': [tolerated],
  };
}

// Waits until the API reports the `required` values and all panels match the API.
const panelsAgree = (required) =>
  eventually('panels match the API', async () => {
    const names = { volume: volume().uid };
    const all = expected();
    for (const [title, expectedValue] of Object.entries(required)) assert.deepEqual(all[title], [expectedValue], title);
    const found = {};
    for (const panel of Object.keys(all)) {
      const samples = await panelSamples(...panel.split(': '), names);
      found[panel] = samples.map(({ value }) => Number(value[1])).sort();
      all[panel].sort();
    }
    assert.deepEqual(found, all);
    return true;
  });

// Returns fake kubelet and CSI sidecar metrics after `seconds` of uptime.
function kubernetes(seconds) {
  const histogram = (metric, method, code) => {
    const labels = `driver_name="csi.ashlar.io", method_name="/csi.v1.${method}", grpc_status_code="${code}"`;
    const buckets = ['0.1', '+Inf'].map((le) => `${metric}_bucket{${labels}, le="${le}"} ${seconds}\n`).join('');
    return `# TYPE ${metric} histogram\n${buckets}${metric}_sum{${labels}} 1\n${metric}_count{${labels}} ${seconds}\n`;
  };
  const claim = '{namespace="default", persistentvolumeclaim="notes"}';
  const gauges = { available_bytes: 3, capacity_bytes: 4, health_status_abnormal: 0 };
  return [
    histogram('csi_sidecar_operations_seconds', 'Controller/CreateVolume', 'OK'),
    histogram('csi_operations_seconds', 'Node/NodeStageVolume', 'Unavailable'),
    ...Object.entries(gauges).map(([name, value]) => `kubelet_volume_stats_${name}${claim} ${value}\n`),
  ].join('');
}

// The devices are files, which have no SMART log. Returns a rule file that records fake values for them.
function smartRules() {
  const names = ['wear_ratio', 'spare_ratio', 'temperature_celsius', 'media_errors_total'];
  const expr = 'group by (cluster, instance, job, device, pool) (ashlar_device_info)';
  const rules = names.map((name) => ({ record: `ashlar_drive_${name}`, expr }));
  writeFileSync(`${home}/smart.yml`, JSON.stringify({ groups: [{ name: 'smart', rules }] }));
  return `${home}/smart.yml`;
}

// Returns pending and firing alerts, except rate-dependent ones: the test machine may be slow, and a write burst
// extrapolates to a full pool.
const alerts = async () =>
  (await prometheus.alerts()).filter(({ labels, annotations }) => {
    return !/Latency|Slow|Filling|StateDisk/.test(`${labels.alertname} ${annotations.summary}`);
  });

before(async () => {
  metrics = await startCluster();
  ashlar('credential', 'create', 'viewer', `${home}/viewer.json`);
  const claim = ['--label', 'pvc-namespace=default', '--label', 'pvc-name=notes'];
  ashlar('volume', 'create', 'db', '--size', '256m', '--replicas', '2', '--allow-any-host', ...claim);
  await eventually('the volume is healthy', isHealthy);

  const kubelet = createServer((_, response) => {
    response.setHeader('content-type', 'text/plain; version=0.0.4');
    response.end(kubernetes(Date.now() / 1000 - startTime));
  });
  await new Promise((resolve) => kubelet.listen(0, '127.0.0.1', resolve));
  onCleanup(() => kubelet.close());
  const job = (job_name, ports, labels) => ({
    job_name,
    static_configs: [{ targets: ports.map((port) => `127.0.0.1:${port}`), labels }],
  });
  prometheus = await startPrometheus({
    global: { scrape_interval: '1s', evaluation_interval: '1s' },
    rule_files: ['rules', 'alerts'].map((name) => repoPath(`ops/prometheus/ashlar.${name}.yml`)).concat(smartRules()),
    scrape_configs: [job('ashlar', metrics, { cluster: 'main' }), job('kubernetes', [kubelet.address().port])],
  });
  await eventually('all nodes are scraped', async () => (await value('sum(up{job="ashlar"})')) === NODES.length);
});

test('panels match host I/O and the API', async () => {
  const counted = (operation) => `ashlar_volume_data_bytes_total{volume="${volume().uid}", operation="${operation}"}`;
  const written = counted('write');
  await eventually('the volume is known', async () => (await value(written)) === 0);
  const data = zeros(`${home}/written`, WRITTEN);
  const load = ['--volume', 'db', '--size', String(COMMAND)];
  const reports = {
    // Without --yes, the command also reads, to check for existing data.
    write: ashlarJson('io', 'write', ...load, '--from', data, '--yes'),
    read: ashlarJson('io', 'read', ...load, '--length', String(WRITTEN / 2), '--to', '/dev/null'),
  };
  for (const [operation, { bytes }] of Object.entries(reports)) {
    await eventually(`each ${operation} is counted`, async () => (await value(counted(operation))) === bytes);
  }
  assert.equal(reports.write.bytes, WRITTEN);
  // The window covers all I/O. rate() extrapolates by up to 1.1 scrape intervals at each end.
  const window_s = 600;
  const maxRatio = 1 + 2.2 / ((await value(`count_over_time(${written}[${window_s}s])`)) - 1);
  for (const [title, unit] of Object.entries({ Throughput: 1, Operations: COMMAND })) {
    const samples = await panelSamples('volume', title, { volume: volume().uid, __rate_interval: `${window_s}s` });
    const rates = Object.fromEntries(samples.map(({ metric, value }) => [metric.operation, Number(value[1])]));
    for (const [operation, { bytes }] of Object.entries(reports)) {
      const ratio = (rates[operation] * window_s * unit) / bytes;
      assert.ok(
        ratio > 0.999 && ratio < maxRatio,
        `${title}, ${operation}: ${ratio} of the report, not 1 to ${maxRatio}`,
      );
    }
  }
  await panelsAgree({ 'cluster: Unreachable nodes': 0, 'cluster: Failed devices': 0 });
  // One scrape that times out makes an alert pending until the next.
  await eventually('a healthy cluster raises no alerts', async () => {
    assert.deepEqual(await alerts(), []);
    return true;
  });
});

test('a node failure shows in panels and pages once', async () => {
  const { primary_node: primary, replicas } = volume();
  const replicaNodes = replicas.map(({ pool }) => pool.split('/')[0]);
  idle = NODES.find((node) => !replicaNodes.includes(node));
  dead = replicaNodes.find((node) => node !== primary);
  useNode(idle);
  // Create a volume whose only replica is on the node that will fail.
  for (const node of [idle, primary]) ashlar('node', 'cordon', node);
  ashlar('volume', 'create', 'scratch', '--size', '64m', '--replicas', '1', '--allow-any-host');
  for (const node of [idle, primary]) ashlar('node', 'uncordon', node);
  const writing = ['io', 'verify', '--volume', 'db', '--phase', 'write', '--order', 'random', '--time', '10m'];
  start('ashlar', ...writing, '--length', String(WRITTEN), '--state', `${home}/verify`);
  ashlar('volume', 'move', 'db', dead);
  await eventually('the volume moves', () => volume().primary_node === dead);
  // Inject three faults: an invalid configuration, a missing device and a stalled primary.
  writeFileSync(file(idle, 'ashlard.toml'), 'broken');
  process.kill(pidOf(idle), 'SIGHUP');
  rmSync(file(idle, 'device'));
  process.kill(pidOf(dead), 'SIGSTOP');
  await panelsAgree({
    'cluster: Unavailable volumes': 1,
    'cluster: Unreachable nodes': 1,
    'cluster: Volumes without redundancy': 1,
    'cluster: Degraded volumes': 1,
    'cluster: Failed devices': 1,
    'control: Tolerated failures': 0,
  });
  await eventually('only the volume that is down is red', async () => {
    const colors = {};
    for (const { display_name: name, uid } of ashlarJson('volume', 'list').volumes) {
      const [sample] = await panelSamples('volume', 'Health', { volume: uid });
      colors[name] = color(PANELS['volume: Health'], sample && Number(sample.value[1]));
    }
    assert.deepEqual(colors, { db: 'yellow', scratch: 'red' });
    return true;
  });

  const raised = await eventually('each fault has one alert', async () => {
    const found = await alerts();
    const described = found.map(({ labels, annotations }) => {
      const [, kind = labels.alertname] = /\(incident \d+, (\w+)\)/.exec(annotations.summary) ?? [];
      return `${kind} ${labels.severity}`;
    });
    assert.deepEqual(described.sort(), ['AshlarConfigReloadFailed ticket', 'DeviceMissing ticket', 'NodeDown page']);
    return found;
  });
  const [nodeAlert, deviceAlert] = ['NodeDown', 'DeviceMissing'].map((kind) => {
    return raised.find(({ annotations }) => annotations.summary.includes(kind));
  });
  const rows = await panelSamples('cluster', 'Incidents');
  const row = rows.find(({ metric }) => metric.id === nodeAlert.labels.id);
  assert.deepEqual(row.metric, { id: nodeAlert.labels.id, severity: 'critical', summary: `node ${dead} is down` });
  const { notifications, sendAlerts } = await startAlertmanager(repoPath('ops/prometheus/alertmanager.yml'));
  await sendAlerts(raised);
  const pages = () => notifications.filter((item) => item.startsWith('pager'));
  await eventually('a page is sent', () => pages().length);
  // Resend the alerts, as Prometheus does. The second cluster's page is a barrier: a duplicate would arrive before it.
  await sendAlerts([...raised, { ...nodeAlert, labels: { ...nodeAlert.labels, cluster: 'other' } }]);
  await eventually('a second cluster pages separately', () => notifications.length > 2 && pages().length > 1);
  assert.deepEqual(notifications.sort(), [
    `pager main: AshlarIncident/${nodeAlert.labels.id}`,
    `pager other: AshlarIncident/${nodeAlert.labels.id}`,
    `tickets main: AshlarConfigReloadFailed AshlarIncident/${deviceAlert.labels.id}`,
  ]);
});

// Writes to a read-only volume. The counter of a status does not exist until a command has failed with it.
function causeCommandError() {
  const host = 'nqn.2026-01.io.ashlar:reader';
  ashlar('volume', 'create', 'protected', '--size', '16m', '--replicas', '1');
  ashlar('volume', 'grant', 'protected', host, '--read-only');
  ashlar('volume', 'wait', 'protected');
  const write = ['io', 'write', '--volume', 'protected', '--host-nqn', host, '--from', zeros(`${home}/block`, 4096)];
  assert.throws(() => ashlar(...write, '--yes'), /Namespace is Write Protected/);
  ashlar('volume', 'delete', 'protected', '--yes');
}

test('every expression returns data', async () => {
  ashlar('io', 'read', '--volume', 'db', '--length', String(WRITTEN), '--to', '/dev/null');
  // After the failed node restarts, make it the primary again so that it scrubs the volume.
  appendFileSync(file(dead, 'ashlard.toml'), '[scrub]\ninterval_h = 0\nrate = "1 GiB"\n');
  // At full speed, the resync could end between two scrapes.
  ashlar('volume', 'set', 'db', '--resync-limit', '1m');
  process.kill(pidOf(dead), 'SIGKILL');
  await eventually('the volume fails over', () => value('max(ashlar_cluster_failovers_total)'));
  await eventually('a resync is seen', () => value('sum(max_over_time(ashlar_volume_resync_bytes_per_second[5m]))'));
  ashlar('volume', 'set', 'db', '--resync-limit', '1g');
  await eventually('the volume is healthy again', isHealthy);
  ashlar('volume', 'move', 'db', dead);
  await eventually('the volume is scrubbed', () => value('sum(ashlar_volume_last_scrub_timestamp_seconds)'));
  await eventually('a snapshot is taken', () => ashlar('snapshot', 'create', 'scratch@nightly'));
  await eventually('the snapshot is counted', async () => (await value('sum(ashlar_volume_snapshots)')) === 1);
  ashlar('backup', 'target', 'add', 'offsite', tempDir());
  ashlar('backup', 'create', 'scratch@first', '--target', 'offsite');
  ashlar('backup', 'target', 'set', 'offsite', '--verify-every', '5s');
  ashlar('backup', 'restore', 'scratch', 'spare', '--standby', '--replicas', '1');
  await eventually('the standby has applied the backup', () => value('max(ashlar_volume_standby_timestamp_seconds)'));
  ashlar('volume', 'delete', 'spare', '--yes');
  causeCommandError();
  ashlar('project', 'set', 'default', '--quota', '1t');
  const recorded = [...readFileSync(repoPath('ops/prometheus/ashlar.rules.yml'), 'utf8').matchAll(/record: (.+)/g)];
  const panels = BOARDS.flatMap(({ uid, panels }) =>
    panels.flatMap(({ title, targets = [] }) =>
      targets.map(({ expr }) => [`${uid}, ${title}`, substitute(expr, MAIN)]),
    ),
  );
  let missing = [...panels, ...recorded.map(([, name]) => ['a rule', name])];
  await eventually('all expressions have returned data', async () => {
    const now = Date.now() / 1000;
    const found = await Promise.all(missing.map(([, expression]) => prometheus.range(expression, startTime, now, 1)));
    missing = missing.filter((_, index) => found[index].length === 0);
    assert.deepEqual(missing, []);
    return true;
  });
});

test('with 1,000 volumes, panels show at most 500 series and none has gaps', async () => {
  const page = async (port) => (await fetch(`http://127.0.0.1:${port}/metrics`)).text();
  const pages = await Promise.all(metrics.map(page));
  const { data, first, last } = largeHistory(pages, volume().uid);
  const large = await startPrometheus({}, data);
  // rate() needs at least two samples.
  const begin = first + 2 * STEP_S;
  const steps = (last - begin) / STEP_S + 1;
  const step = `${STEP_S}s`;
  const names = { cluster: 'large', __rate_interval: '2m', __range: `${last - begin}s`, __interval: step };
  const lengths = {};
  for (const { uid, panels } of BOARDS) {
    for (const { title, targets = [] } of panels) {
      for (const { expr, range } of targets) {
        const expression = substitute(expr, names);
        const series = await (range ? large.range(expression, begin, last, STEP_S) : large.query(expression, last));
        const where = `${uid}, ${title}`;
        assert.ok(series.length <= 500, `${where}: ${series.length} series`);
        for (const { values } of range ? series : []) assert.equal(values.length, steps, `${where}: series has gaps`);
        lengths[where] = series.length;
      }
    }
  }
  assert.equal(lengths['ashlar-cluster, Busiest volumes'], 10);
  // The volume `scratch` is listed in addition if it was still unavailable.
  assert.ok([100, 101].includes(lengths['ashlar-cluster, Unhealthy volumes']));
});

test('no cluster status panel is green without a quorum', async () => {
  const titles = Object.keys(PANELS).filter((title) => title.startsWith('cluster') && PANELS[title].type === 'stat');
  const show = (required) =>
    eventually('the panels show the outage', async () => {
      for (const title of titles) {
        const shown = await value(substitute(PANELS[title].targets[0].expr, MAIN));
        assert.notEqual(color(PANELS[title], shown), 'green', title);
        if (PANELS[title].title in required) assert.equal(shown, required[PANELS[title].title], title);
      }
      return true;
    });
  const signal = (nodes, name) => nodes.forEach((node) => process.kill(pidOf(node), name));
  const replicaNodes = NODES.filter((node) => node !== idle);
  try {
    signal(replicaNodes, 'SIGSTOP');
    await show({ Health: 2, Quorum: 2, 'Unreachable nodes': 2, 'Unavailable volumes': 2 });
    await eventually('the unavailable volumes are listed', async () => {
      const rows = (await panelSamples('cluster', 'Unhealthy volumes')).map(({ metric }) => metric.name);
      assert.deepEqual(rows.sort(), ['db', 'scratch']);
      return true;
    });
    signal([idle], 'SIGSTOP');
    await show({ Health: 3, 'Unreachable nodes': 3 });
  } finally {
    signal(NODES, 'SIGCONT');
  }
  await panelsAgree({ 'cluster: Unavailable volumes': 0, 'cluster: Degraded volumes': 0 });
});

test('runbook commands work', () => {
  const device = zeros(file(idle, 'device'), 1 << 30);
  const { member_id: member } = ashlarJson('node', 'list').nodes.find((node) => node.display_name === idle);
  const survivor = NODES.find((node) => node !== idle && node !== dead);
  useNode(survivor);
  const names = {
    DEVICE_UUID: ashlarJson('device', 'list').devices.find(({ node }) => node === idle).uid,
    VOLUME: 'db',
    SNAPSHOT: 'nightly',
    NODE: idle,
    LOST_NODE: dead,
    MEMBER: String(member),
    NEW: 'second',
    OLD: 'viewer',
    ROLE: 'viewer',
    'new.json': `${home}/new.json`,
    '/dev/DISK': device,
    '/etc/ashlar/ashlard.toml': file(dead, 'ashlard.toml'),
    'http://NODE:9420/healthz': `http://127.0.0.1:${metrics[NODES.indexOf(survivor)]}/healthz`,
  };
  const others = { 'volume move': { NODE: survivor }, 'volume delete': { VOLUME: 'unused' } };
  // Run `remove` last, because a removed node cannot be drained.
  const isLast = ({ command }) => command.includes('remove');
  for (const { command, isBlock } of commands(repoPath('docs/runbooks')).sort((a, b) => isLast(a) - isLast(b))) {
    const [program, ...args] = command.split(' ');
    const [verbs] = /^([a-z][a-z-]*( |$))*/.exec(args.join(' '));
    const help = run(program, ...verbs.split(' ').filter(Boolean), '--help');
    for (const option of args.filter((word) => program !== 'curl' && word.startsWith('-')))
      assert.match(help, new RegExp(`^ +(-\\w, )?${option}\\b`, 'm'), command);
    if (!isBlock) continue;
    if (verbs.trim() === 'volume delete') ashlar('volume', 'create', 'unused', '--size', '4m', '--replicas', '1');
    const execute = () => run(program, ...args.map((word) => ({ ...names, ...others[verbs.trim()] })[word] ?? word));
    // No data is lost in this cluster, so recovery must be rejected.
    if (verbs.trim() === 'volume recover')
      assert.throws(execute, /the latest data is still available on reachable nodes/);
    // Neither is a node lost: the one that was stopped is running again.
    else if (verbs.trim() === 'node mark-lost') assert.throws(execute, /still accepts connections/);
    // The check fails if it finds a condition, which depends on the commands before it.
    else if (verbs.trim() === 'cluster check') {
      try {
        execute();
      } catch (error) {
        assert.match(error.message, /\d+ incidents? found/);
      }
    } else execute();
  }
});
