// Replication state, I/O, latency and data integrity of one volume.

import { CRITICAL, UP, WARNING, board, clusterView, graphPanel, statPanel, quantile, tablePanel } from './panels.js';

const latency = (operation) => ({
  p50: quantile(0.5, 'volume', `operation="${operation}"`),
  p99: quantile(0.99, 'volume', `operation="${operation}"`),
});

const LATENCY = 'Median and p99, including the wait for I/O limits. `ashlar volume latency` names the bottleneck.';

const HEALTHS = ['healthy', 'resyncing', 'degraded', 'unknown', 'unavailable'];
const REPORTED = HEALTHS.map((name, n) => `${n} * ashlar_volume_health{volume=~"$volume", health="${name}"}`);
// Only the primary exports a volume's metrics. These distinguish an outage from a failed scrape of a working primary.
const OUTAGE = `${clusterView('ashlar_cluster_volumes{state="unavailable"}')} > 0 or max(${UP}) == 0`;
const RESYNC_RATE = '(max(ashlar_volume_resync_bytes_per_second) > 0)';

// A degraded volume without a running resync has the value -1, which differs from both zero and missing data.
const orResyncState = (estimate) =>
  `${estimate} > 0 or 0 * max(ashlar_volume_health{health="healthy"})` +
  ' or -max(ashlar_volume_health{health=~"degraded|unavailable"})';
const RESYNC = { colors: { ...WARNING, '-1': 'yellow' }, texts: { '-1': 'no resync' } };

export default board(
  'volume',
  'Volume',
  'Replication state, I/O, latency and data integrity of one volume.',
  ['cluster', 'volume'],
  {
    Status: [
      statPanel({
        title: 'Health',
        description:
          'Health according to the primary. If none reports, the volume counts as unavailable when the cluster has' +
          ' unavailable volumes or all nodes are down. Run `ashlar cluster check` for the cause.',
        unit: 'short',
        queries: { health: `max(${REPORTED.join(' or ')}) or ${HEALTHS.indexOf('unavailable')} * group(${OUTAGE})` },
        scope: ['cluster'],
        colors: { ...WARNING, 3: 'orange', 4: 'red' },
        texts: HEALTHS,
        none: 'no primary is reporting',
        span: 24,
      }),
      statPanel({
        title: 'In-sync replicas',
        description: 'Lowest in-sync replica count of any segment, and the desired count.',
        unit: 'short',
        queries: {
          'in sync': 'max(ashlar_volume_replicas{state="in_sync"})',
          desired: 'max(ashlar_volume_replicas{state="desired"})',
        },
      }),
      statPanel({
        title: 'Resync remaining',
        description: 'Estimated data left to resync.',
        unit: 'bytes',
        queries: { remaining: orResyncState('max(ashlar_volume_resync_remaining_bytes)') },
        ...RESYNC,
      }),
      statPanel({
        title: 'Resync ETA',
        description: 'Estimated time until all running resyncs complete.',
        unit: 's',
        queries: { remaining: orResyncState(`ceil(max(ashlar_volume_resync_remaining_bytes) / ${RESYNC_RATE})`) },
        ...RESYNC,
      }),
      statPanel({
        title: 'Lost blocks (24h)',
        description: 'Reads of blocks that have no intact replica.',
        unit: 'short',
        queries: {
          blocks: 'round(sum(increase(ashlar_volume_blocks_total{event="lost"}[1d]))) and on () ashlar_volume_info',
        },
        colors: CRITICAL,
      }),
      statPanel({
        title: 'Last scrub',
        description: 'Time since the last completed scrub.',
        unit: 's',
        queries: { age: 'time() - max(ashlar_volume_last_scrub_timestamp_seconds > 0)' },
        none: 'never or unknown',
      }),
      statPanel({
        title: 'Usage and size',
        description: 'Space used by one replica, and the provisioned size.',
        unit: 'bytes',
        queries: { used: 'max(ashlar_volume_used_bytes)', size: 'max(ashlar_volume_size_bytes)' },
      }),
      tablePanel({
        title: 'Kubernetes claim',
        description: 'The PersistentVolumeClaim that the volume was created for.',
        unit: 'short',
        queries: { claim: 'max by (pvc_namespace, pvc_name) (max_over_time(ashlar_volume_claim_info[1d]))' },
        columns: { pvc_namespace: 'Namespace', pvc_name: 'Claim' },
        span: 24,
        height: 3,
      }),
    ],
    Workload: [
      graphPanel({
        title: 'Operations',
        description: 'Host commands per second, by type.',
        unit: 'iops',
        queries: {
          '{{operation}}': 'sum by (operation) (rate(ashlar_volume_operations_total[$__rate_interval]))',
        },
      }),
      graphPanel({
        title: 'Throughput',
        description: 'Data read and written by hosts.',
        unit: 'Bps',
        queries: {
          '{{operation}}': 'sum by (operation) (rate(ashlar_volume_data_bytes_total[$__rate_interval]))',
        },
      }),
      graphPanel({
        title: 'Queue depth',
        description: 'Host commands in flight. Deeper queues increase latency.',
        unit: 'short',
        queries: { commands: 'sum(ashlar_volume_commands)' },
      }),
    ],
    'Latency and errors': [
      graphPanel({ title: 'Read latency', description: LATENCY, unit: 's', queries: latency('read'), span: 12 }),
      graphPanel({ title: 'Write latency', description: LATENCY, unit: 's', queries: latency('write'), span: 12 }),
      graphPanel({
        title: 'Waiting for I/O limits',
        description: 'Mean number of host commands that wait. Above zero, the volume is at its limit.',
        unit: 'short',
        queries: { commands: 'sum(rate(ashlar_volume_throttled_seconds_total[$__rate_interval]))' },
        span: 12,
      }),
      graphPanel({
        title: 'Errors',
        description: 'Failed host commands. See the "Hosts and connections" dashboard for statuses.',
        unit: 'ops',
        queries: { errors: 'sum(rate(ashlar_volume_errors_total[$__rate_interval]))' },
        span: 12,
      }),
    ],
    Snapshots: [
      graphPanel({
        title: 'Snapshot count',
        description: 'Snapshots that are ready.',
        unit: 'short',
        queries: { snapshots: 'max(ashlar_volume_snapshots)' },
      }),
      graphPanel({
        title: 'Snapshot space',
        description: 'Space that snapshots hold in one replica, including blocks that the volume shares with them.',
        unit: 'bytes',
        queries: { held: 'max(ashlar_volume_snapshot_held_bytes)' },
      }),
      graphPanel({
        title: 'Age of the newest snapshot',
        description: 'With a policy, this should stay below its interval.',
        unit: 's',
        queries: { age: 'time() - max(ashlar_volume_last_snapshot_timestamp_seconds > 0)' },
      }),
    ],
    Backups: [
      graphPanel({
        title: 'Age of the newest backup',
        description: 'The writes that a restore would lose. With a policy, this should stay below two intervals.',
        unit: 's',
        queries: { '{{target}}': 'time() - max by (target) (ashlar_volume_last_backup_timestamp_seconds > 0)' },
        span: 12,
      }),
      graphPanel({
        title: 'Damaged backups',
        description: 'Backups that need a missing or altered object. They cannot be restored in full.',
        unit: 'short',
        queries: { '{{target}}': 'max by (target) (ashlar_volume_damaged_backups)' },
        span: 12,
      }),
      graphPanel({
        title: 'Time since the last verification',
        description: 'Empty until the first scheduled verification. It should stay below two of its intervals.',
        unit: 's',
        queries: {
          '{{target}}': 'time() - max by (target) (ashlar_volume_last_backup_verification_timestamp_seconds > 0)',
        },
        span: 12,
      }),
      graphPanel({
        title: 'Standby lag',
        description: 'Age of the contents that a promotion of this standby would give.',
        unit: 's',
        queries: { lag: 'time() - max(ashlar_volume_standby_timestamp_seconds > 0)' },
        span: 12,
      }),
    ],
    'Data integrity': [
      graphPanel({
        title: 'Block errors',
        description: 'Corrupted, repaired and lost blocks.',
        unit: 'short',
        queries: { '{{event}}': 'round(sum by (event) (increase(ashlar_volume_blocks_total[$__rate_interval])))' },
        span: 12,
      }),
      graphPanel({
        title: 'Scrub throughput',
        description: 'Replica data verified per second.',
        unit: 'Bps',
        queries: { verified: 'sum(rate(ashlar_volume_scrub_verified_bytes_total[$__rate_interval]))' },
        span: 12,
      }),
    ],
  },
);
