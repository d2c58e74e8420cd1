// Overview of cluster health, performance and capacity.

import { TO_VOLUME, board, graphPanel, tablePanel, withName, statPanel, quantile, top } from './panels.js';

export default board('cluster', 'Cluster', 'Overview of cluster health, performance and capacity.', ['cluster'], {
  Health: [
    statPanel({
      title: 'Unavailable volumes',
      description: 'Host I/O to these volumes is blocked. Run `ashlar volume show` for the cause.',
      unit: 'short',
      queries: { volumes: 'max(ashlar_cluster_volumes{state="unavailable"})' },
      bad: 1,
    }),
    statPanel({
      title: 'Unreachable nodes',
      description: 'Nodes that the leader cannot reach. See `ashlar node list`.',
      unit: 'short',
      queries: { nodes: 'max(ashlar_cluster_nodes{state="unreachable"})' },
      bad: 1,
    }),
    statPanel({
      title: 'Volumes without redundancy',
      description: 'Replicated volumes in which a segment has only one in-sync replica.',
      unit: 'short',
      queries: {
        volumes:
          'count(max by (volume) (ashlar_volume_replicas{state="in_sync"}) <= 1' +
          ' < max by (volume) (ashlar_volume_replicas{state="desired"}))',
      },
      bad: 1,
    }),
    statPanel({
      title: 'Unhealthy volumes',
      description: 'Volumes with an offline or resyncing replica. They are listed in the table below.',
      unit: 'short',
      queries: { volumes: 'count(ashlar_volume_health{health!="healthy"})' },
      bad: 1,
    }),
    statPanel({
      title: 'Failed devices',
      description: 'Missing or failed devices. See the "Devices and pools" dashboard.',
      unit: 'short',
      queries: { devices: 'sum(ashlar_device_failed)' },
      bad: 1,
    }),
    statPanel({
      title: 'Lost blocks (24h)',
      description: 'Reads of blocks that have no intact replica. Indicates data loss.',
      unit: 'short',
      queries: { blocks: 'sum(increase(ashlar_volume_blocks_total{event="lost"}[1d]))' },
      bad: 1,
    }),
    tablePanel({
      title: 'Unhealthy volumes',
      description: 'Up to 100 unhealthy volumes with the most data left to resync.',
      unit: 'bytes',
      queries: {
        remaining: withName(
          'topk(100, max by (volume, health) (ashlar_volume_health{health!="healthy"})' +
            ' * on (volume) group_left max by (volume) (ashlar_volume_resync_remaining_bytes))',
        ),
      },
      columns: { name: 'Volume', health: 'Health', Value: 'Resync remaining' },
    }),
    graphPanel({
      title: 'Time degraded and resync ETA',
      description: 'Longest time that a volume has been degraded, and estimated time left for running resyncs.',
      unit: 's',
      queries: {
        'resync ETA': 'sum(ashlar_volume_resync_remaining_bytes) / (sum(ashlar_volume_resync_bytes_per_second) > 0)',
        'degraded for': 'max(ashlar_oldest_degraded_seconds)',
      },
      span: 12,
    }),
  ],
  Performance: [
    graphPanel({
      title: 'Operations',
      description: 'Host commands per second.',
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
      title: 'Latency (p99)',
      description: '99th percentile latency of host commands.',
      unit: 's',
      queries: { '{{operation}}': quantile(0.99, 'core', '', 'operation') },
    }),
    graphPanel({
      title: 'Slowest volumes: reads',
      description: 'Top 10 volumes by p99 read latency.',
      unit: 's',
      queries: { '{{name}}': withName(top(10, quantile(0.99, 'volume', 'operation="read"', 'volume'))) },
      links: [TO_VOLUME],
    }),
    graphPanel({
      title: 'Slowest volumes: writes',
      description: 'Top 10 volumes by p99 write latency.',
      unit: 's',
      queries: { '{{name}}': withName(top(10, quantile(0.99, 'volume', 'operation="write"', 'volume'))) },
      links: [TO_VOLUME],
    }),
    graphPanel({
      title: 'Busiest volumes',
      description: 'Top 10 volumes by IOPS.',
      unit: 'iops',
      queries: {
        '{{name}}': withName(top(10, 'sum by (volume) (rate(ashlar_volume_operations_total[$__rate_interval]))')),
      },
      links: [TO_VOLUME],
    }),
  ],
  Capacity: [
    graphPanel({
      title: 'Used capacity',
      description: 'Share of total device space that holds data.',
      unit: 'percentunit',
      queries: { used: 'sum(ashlar_device_space_bytes{state="used"}) / sum(ashlar_device_space_bytes)' },
      span: 12,
    }),
    graphPanel({
      title: 'Provisioned capacity',
      description: 'Share of pool capacity that is provisioned. At 100%, volumes cannot be created or expanded.',
      unit: 'percentunit',
      queries: {
        provisioned:
          'sum(ashlar_pool_space_bytes{state="provisioned"}) / sum(ashlar_pool_space_bytes{state="capacity"})',
      },
      span: 12,
    }),
  ],
});
