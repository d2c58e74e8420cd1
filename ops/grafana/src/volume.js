// Replication state, I/O, latency and data integrity of one volume.

import { board, graphPanel, statPanel, quantile } from './panels.js';

const latency = (operation) => ({
  p50: quantile(0.5, 'volume', `operation="${operation}"`),
  p99: quantile(0.99, 'volume', `operation="${operation}"`),
});

export default board(
  'volume',
  'Volume',
  'Replication state, I/O, latency and data integrity of one volume.',
  ['cluster', 'volume'],
  {
    Status: [
      statPanel({
        title: 'In-sync replicas',
        description: 'Lowest in-sync replica count of any segment, and the desired count.',
        unit: 'short',
        queries: {
          'in sync': 'max(ashlar_volume_replicas{state="in_sync"})',
          desired: 'max(ashlar_volume_replicas{state="desired"})',
        },
        good: 2,
      }),
      statPanel({
        title: 'Resync remaining',
        description: 'Estimated data left to resync.',
        unit: 'bytes',
        queries: { remaining: 'max(ashlar_volume_resync_remaining_bytes)' },
        bad: 1,
      }),
      statPanel({
        title: 'Resync ETA',
        description: 'Estimated time until all running resyncs complete.',
        unit: 's',
        // Add 1 to the rate so that an idle volume shows 0 instead of NaN.
        queries: {
          remaining: 'max(ashlar_volume_resync_remaining_bytes) / (max(ashlar_volume_resync_bytes_per_second) + 1)',
        },
      }),
      statPanel({
        title: 'Lost blocks (24h)',
        description: 'Reads of blocks that have no intact replica.',
        unit: 'short',
        queries: { blocks: 'sum(increase(ashlar_volume_blocks_total{event="lost"}[1d]))' },
        bad: 1,
      }),
      statPanel({
        title: 'Last scrub',
        description: 'Time since the last completed scrub.',
        unit: 's',
        queries: { age: 'time() - max(ashlar_volume_last_scrub_timestamp_seconds > 0)' },
        none: 'never',
      }),
      statPanel({
        title: 'Usage and size',
        description: 'Space used by one replica, and the provisioned size.',
        unit: 'bytes',
        queries: { used: 'max(ashlar_volume_used_bytes)', size: 'max(ashlar_volume_size_bytes)' },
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
      graphPanel({ title: 'Read latency', description: 'Median and p99.', unit: 's', queries: latency('read') }),
      graphPanel({ title: 'Write latency', description: 'Median and p99.', unit: 's', queries: latency('write') }),
      graphPanel({
        title: 'Errors',
        description: 'Failed host commands. See the "Hosts and connections" dashboard for statuses.',
        unit: 'ops',
        queries: { errors: 'sum(rate(ashlar_volume_errors_total[$__rate_interval]))' },
      }),
    ],
    'Data integrity': [
      graphPanel({
        title: 'Block errors',
        description: 'Corrupted, repaired and lost blocks.',
        unit: 'short',
        queries: { '{{event}}': 'sum by (event) (increase(ashlar_volume_blocks_total[$__rate_interval]))' },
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
