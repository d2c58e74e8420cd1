// Checks the value and the color of every status panel in several situations, using Prometheus's query engine.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { test } from 'node:test';

import { PANELS, color, substitute } from './display.js';
import { run, tempDir } from './programs.js';

const REFERENCE = readFileSync(new URL('../../../docs/reference/health.md', import.meta.url), 'utf8');
const KINDS = [...REFERENCE.matchAll(/^\| `(\w+)` \| (warning|critical)/gm)].map((match) => match.slice(1));
const NODES = ['a', 'b', 'c'];

// Node b is the leader and the primary of a volume with two replicas, which has never been scrubbed.
const SITUATIONS = {
  healthy: {},
  'one node down': { down: ['c'], found: { NodeDown: 1, QuorumAtRisk: 1, VolumeDegraded: 1 } },
  'quorum lost': { down: ['b', 'c'], found: { NoLeader: 1, NodeDown: 2, VolumeUnavailable: 1 } },
  'all down': { down: NODES },
  'slow device': { found: { DeviceSlow: 1, VolumeDegraded: 1 } },
  'full pool': { found: { PoolFull: 1, VolumeIoErrors: 1 } },
  'missing device and nearly full pool': { found: { DeviceMissing: 1, PoolNearFull: 1 } },
  'bad network': { found: { NetworkPathDown: 2, NodeUnstable: 1, VolumeCongested: 1, HostStandbyMissing: 1 } },
};

// One cell per situation: the value of each query, or - for no data, and the initial of the color.
const EXPECTED = `
cluster: Available capacity         | 1 b   | 1 b   | - o   | - o | 1 b   | 1 b   | 1 b   | 1 b
cluster: Health                     | 0 g   | 1 y   | 2 r   | 3 r | 1 y   | 2 r   | 1 y   | 1 y
cluster: Quorum                     | 0 g   | 1 y   | 2 r   | - o | 0 g   | 0 g   | 0 g   | 0 g
cluster: Unreachable nodes          | 0 g   | 1 y   | 2 y   | 3 y | 0 g   | 0 g   | 0 g   | 0 g
cluster: Unavailable volumes        | 0 g   | 0 g   | 1 r   | - o | 0 g   | 0 g   | 0 g   | 0 g
cluster: Volumes with I/O errors    | 0 g   | 0 g   | - o   | - o | 0 g   | 1 r   | 0 g   | 0 g
cluster: Volumes with data loss     | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 0 g
cluster: Volumes without redundancy | 0 g   | 1 y   | - o   | - o | 1 y   | 0 g   | 0 g   | 0 g
cluster: Degraded volumes           | 0 g   | 1 y   | - o   | - o | 1 y   | 1 y   | 1 y   | 1 y
cluster: Failed devices             | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 1 y   | 0 g
cluster: Slow devices and nodes     | 0 g   | 0 g   | - o   | - o | 1 y   | 0 g   | 0 g   | 0 g
cluster: Nearly full pools          | 0 g   | 0 g   | - o   | - o | 0 g   | 1 y   | 1 y   | 0 g
cluster: Full pools                 | 0 g   | 0 g   | - o   | - o | 0 g   | 1 r   | 0 g   | 0 g
cluster: Failed network links       | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 2 y
cluster: Unstable nodes             | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 1 y
cluster: Congested volumes          | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 1 y
cluster: Missing standby paths      | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 1 y
cluster: Nodes low on resources     | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 0 g
cluster: No space for rebuilds      | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 0 g
node: Nodes down                    | 0 g   | 1 y   | 2 y   | 3 y | 0 g   | 0 g   | 0 g   | 0 g
node: Versions                      | 1 b   | 1 b   | 1 b   | - o | 1 b   | 1 b   | 1 b   | 1 b
node: Shortest uptime               | 180 b | 180 b | 180 b | - o | 180 b | 180 b | 180 b | 180 b
node: Failed config reloads         | 0 b   | 0 b   | 0 b   | - o | 0 b   | 0 b   | 0 b   | 0 b
node: Volumes served                | 1 b   | 1 b   | 0 b   | - o | 1 b   | 1 b   | 1 b   | 1 b
volume: Health                      | 0 g   | 2 y   | 4 r   | 4 r | 2 y   | 2 y   | 2 y   | 2 y
volume: In-sync replicas            | 2,2 b | 1,2 b | - o   | - o | 1,2 b | 2,2 b | 2,2 b | 2,2 b
volume: Resync remaining            | 0 g   | -1 y  | - o   | - o | -1 y  | -1 y  | -1 y  | -1 y
volume: Resync ETA                  | 0 g   | -1 y  | - o   | - o | -1 y  | -1 y  | -1 y  | -1 y
volume: Lost blocks (24h)           | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 0 g
volume: Last scrub                  | - o   | - o   | - o   | - o | - o   | - o   | - o   | - o
volume: Usage and size              | 4,8 b | 4,8 b | - o   | - o | 4,8 b | 4,8 b | 4,8 b | 4,8 b
control: Leader                     | 1 g   | 1 g   | 0 r   | - o | 1 g   | 1 g   | 1 g   | 1 g
control: Tolerated failures         | 1 g   | 0 y   | - o   | - o | 1 g   | 1 g   | 1 g   | 1 g
control: Voters                     | 3 b   | 3 b   | 3 b   | - o | 3 b   | 3 b   | 3 b   | 3 b
control: Failed members             | 0 g   | 0 g   | - o   | - o | 0 g   | 0 g   | 0 g   | 0 g
control: Failovers (24h)            | 0 b   | 0 b   | 0 b   | 0 b | 0 b   | 0 b   | 0 b   | 0 b`
  .trim()
  .split('\n')
  .map((line) => line.split(/ +\| /));

// Returns the samples of one scrape, by series.
function scrape(node, { down = [], found = {} }) {
  const target = `job="ashlar",cluster="main",instance="${node}:9420"`;
  if (down.includes(node)) return { [`up{${target}}`]: 0 };
  const samples = { [`up{${target}}`]: 1 };
  const add = (name, value, labels = '') => (samples[`ashlar_${name}{${target},${labels}}`] = Number(value));
  const ranks = KINDS.filter(([kind]) => found[kind]).map(([, severity]) => (severity === 'critical' ? 2 : 1));
  add('health_status', Math.max(0, ...ranks));
  for (const [kind] of KINDS) add('health_conditions', found[kind] ?? 0, `kind="${kind}"`);
  const isUnavailable = Boolean(found.VolumeUnavailable || found.VolumeStalled);
  add('cluster_volumes', isUnavailable, 'state="unavailable"');
  add('cluster_degraded_volumes', ranks.length > 0 && !isUnavailable);
  if (found.VolumeUnavailable) add('health_condition', 1, 'kind="VolumeUnavailable",object="volume db"');
  const [cause] = Object.keys(found);
  if (cause) add('incident', 1, `id="4",kind="${cause}",severity="warning",summary="as seen by ${node}"`);
  for (const state of ['used', 'free']) add('device_space_bytes', 1, `state="${state}"`);
  for (const state of ['provisioned', 'capacity', 'trash']) add('pool_space_bytes', 1, `state="${state}"`);
  if (!found.NoLeader) add('cluster_available_bytes', 1);
  add('node_info', 1, `name="${node}"`);
  add('control_leader', node === 'b');
  add('control_leader_known', !found.NoLeader);
  add('control_members', 3, 'role="voter"');
  for (const name of ['build_info', 'config_applied']) add(name, 1);
  for (const name of ['start_time_seconds', 'control_failed', 'cluster_failovers_total']) add(name, 0);
  if (node !== 'b') return samples;
  add('control_tolerated_failures', 1 - down.length);
  const addVolume = (name, value, labels = '') => add(`volume_${name}`, value, `volume="v",${labels}`);
  addVolume('health', 1, `health="${found.VolumeStalled ? 'unavailable' : ranks.length ? 'degraded' : 'healthy'}"`);
  addVolume('replicas', 2, 'state="desired"');
  addVolume('replicas', found.VolumeDegraded ? 1 : 2, 'state="in_sync"');
  addVolume('blocks_total', 0, 'event="lost"');
  for (const [name, value] of Object.entries({ used_bytes: 4, size_bytes: 8 })) addVolume(name, value);
  addVolume('info', 1, 'name="db"');
  for (const name of ['resync_remaining_bytes', 'resync_bytes_per_second', 'last_scrub_timestamp_seconds']) {
    addVolume(name, 0);
  }
  return samples;
}

// Returns three healthy scrapes of each node, followed by one in `situation`.
const history = (situation) =>
  NODES.flatMap((node) => {
    const [before, after] = [scrape(node, {}), scrape(node, situation)];
    return Object.keys({ ...before, ...after }).map((series) => ({
      series,
      values: `${before[series] ?? '_'} `.repeat(3) + (after[series] ?? 'stale'),
    }));
  });

const query = (expr, exp_samples) => ({ expr: substitute(expr, { cluster: 'main' }), eval_time: '3m', exp_samples });

function check(situation, queries) {
  const file = `${tempDir()}/test.yml`;
  const tests = [{ interval: '1m', input_series: history(situation), promql_expr_test: queries }];
  writeFileSync(file, JSON.stringify({ tests }));
  run('promtool', 'test', 'rules', file);
}

test('every status panel has expectations', () => {
  const titles = Object.keys(PANELS).filter((title) => PANELS[title].type === 'stat');
  assert.deepEqual(EXPECTED.map(([title]) => title).sort(), titles.sort());
});

for (const [column, [name, situation]] of Object.entries(SITUATIONS).entries()) {
  test(`status panels: ${name}`, () => {
    const queries = EXPECTED.flatMap(([title, ...cells]) => {
      const [values, initial] = cells[column].split(' ');
      return PANELS[title].targets.map(({ expr }, index) => {
        const value = values === '-' ? undefined : Number(values.split(',')[index]);
        assert.equal(color(PANELS[title], value)[0], initial, title);
        return query(expr, value === undefined ? [] : [{ labels: '{}', value }]);
      });
    });
    const table = PANELS['cluster: Nodes without metrics'].targets[0].expr;
    const dead = (situation.down ?? []).map((node) => ({ labels: `{node_name="${node}"}`, value: 1 }));
    queries.push(query(`count by (node_name) (${table})`, dead));
    const expr = (title) => PANELS[title].targets[0].expr;
    const health = { healthy: [], 'all down': [], 'quorum lost': ['unavailable'] }[name] ?? ['degraded'];
    const listed = health.map((state) => ({ labels: `{name="db",health="${state}"}`, value: 1 }));
    queries.push(query(`count by (name, health) (${expr('cluster: Unhealthy volumes')})`, listed));
    const witness = name === 'quorum lost' ? 'a' : 'b';
    const incident = { labels: `{id="4",severity="warning",summary="as seen by ${witness}"}`, value: 1 };
    queries.push(query(expr('cluster: Incidents'), situation.found ? [incident] : []));
    for (const [title, value] of Object.entries({ Used: 0.5, Provisioned: 1 })) {
      queries.push(query(expr(`cluster: ${title} capacity`), dead.length ? [] : [{ labels: '{}', value }]));
    }
    const onFollower = substitute(expr('control: Tolerated failures'), { cluster: 'main', node: 'a:9420' });
    queries.push(query(onFollower, dead.length > 1 ? [] : [{ labels: '{}', value: 1 - dead.length }]));
    check(situation, queries);
  });
}

function shows(title, value, volume = 'v') {
  const expr = substitute(PANELS[title].targets[0].expr, { cluster: 'main', volume });
  return query(expr, value === undefined ? [] : [{ labels: '{}', value }]);
}

test('a stalled volume with a missing replica is unavailable, and not also degraded', () => {
  check({ found: { VolumeStalled: 1, VolumeDegraded: 1 } }, [
    shows('volume: Health', 4),
    shows('cluster: Unavailable volumes', 1),
    shows('cluster: Degraded volumes', 0),
  ]);
});

test('a volume whose primary works but is not scraped has unknown health', () => {
  check({ down: ['b'] }, [shows('volume: Health', undefined)]);
});

test('an unavailable volume does not change the health of another', () => {
  check({ found: { VolumeUnavailable: 1 } }, [shows('volume: Health', 4, 'other'), shows('volume: Health', 2)]);
});
