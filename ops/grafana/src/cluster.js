// Overview of cluster health, performance and capacity.

import {
  CRITICAL,
  TO_VOLUME,
  UP,
  WARNING,
  board,
  clusterView,
  conditions,
  graphPanel,
  ifKnown,
  quantile,
  statPanel,
  tablePanel,
  top,
  withName,
  withNodeName,
} from './panels.js';

const STATUS = clusterView('ashlar_health_status');
const AVAILABLE = clusterView('ashlar_cluster_available_bytes');

// Counts the volumes that their primaries report with one in-sync replica of several.
const WITHOUT_REDUNDANCY =
  '(count(ashlar_volume_replicas{state="in_sync"} == 1' +
  ' and ignoring (state) ashlar_volume_replicas{state="desired"} > 1' +
  ' unless ignoring (state, health) ashlar_volume_health{health="resyncing"}) or vector(0))';

// Unhealthy volumes according to their primaries.
const REPORTED = withName(
  'topk(100, max by (volume, health) (ashlar_volume_health{health!="healthy"})' +
    ' * on (volume) group_left max by (volume) (ashlar_volume_resync_remaining_bytes))',
);

// Volumes with a condition that does not depend on a report from the primary. The data left to resync is unknown.
function unreported(kind, health) {
  const found = clusterView(`ashlar_health_condition{kind="${kind}"}`, 'object');
  const named = `label_replace(${found}, "name", "$1", "object", "volume (.+)")`;
  return `NaN * label_replace(${named}, "health", "${health}", "", "")`;
}

// Leaves a gap while a node is not scraped, because a sum over the other nodes would look like a change in usage.
const ifAllScraped = (expression) => `${expression} unless on () ${UP} == 0`;

export default board('cluster', 'Cluster', 'Overview of cluster health, performance and capacity.', ['cluster'], {
  Health: [
    tablePanel({
      title: 'Incidents',
      description: 'The open incidents. `ashlar status` adds their impact and remedies.',
      unit: 'none',
      queries: { incidents: clusterView('ashlar_incident', 'severity, summary, id') },
      columns: { severity: 'Severity', summary: 'Summary', id: 'ID' },
      span: 20,
      height: 6,
    }),
    statPanel({
      title: 'Available capacity',
      description: 'Total size of the volumes with two replicas that still fit, as in `ashlar status`.',
      unit: 'bytes',
      queries: { available: AVAILABLE },
      height: 6,
    }),
    statPanel({
      title: 'Health',
      description: 'The worst health condition. A node that cannot be scraped is a warning.',
      unit: 'short',
      queries: {
        health: `3 + (max(${UP}) == 0) or ${STATUS} > 0 or ${STATUS} + (1 - min(${UP}))`,
      },
      colors: { ...WARNING, 2: 'red' },
      texts: ['ok', 'warning', 'critical', 'all nodes down'],
    }),
    statPanel({
      title: 'Quorum',
      description: 'Changes and failovers need a quorum. At risk: it would not survive another failure.',
      unit: 'short',
      queries: { quorum: `2 * (${conditions('NoLeader')}) > 0 or ${conditions('QuorumAtRisk')}` },
      colors: { ...WARNING, 2: 'red' },
      texts: ['ok', 'at risk', 'lost'],
    }),
    statPanel({
      title: 'Unreachable nodes',
      description: 'Nodes that the cluster cannot reach or, if there are none, that Prometheus cannot scrape.',
      unit: 'short',
      queries: { nodes: `(${conditions('NodeDown')}) > 0 or sum(1 - ${UP}) > 0 or ${conditions('NodeDown')}` },
      colors: WARNING,
    }),
    statPanel({
      title: 'Unavailable volumes',
      description: 'Volumes that are not known to serve I/O. Run `ashlar cluster check` for the cause.',
      unit: 'short',
      queries: { volumes: ifKnown(clusterView('ashlar_cluster_volumes{state="unavailable"}')) },
      colors: CRITICAL,
    }),
    statPanel({
      title: 'Volumes with I/O errors',
      description: 'Volumes whose requests fail, for example because a pool is full.',
      unit: 'short',
      queries: { count: conditions('VolumeIoErrors') },
      colors: CRITICAL,
    }),
    statPanel({
      title: 'Volumes with data loss',
      description: 'Volumes with blocks that have no intact replica.',
      unit: 'short',
      queries: { count: conditions('VolumeDataLost') },
      colors: CRITICAL,
    }),
    statPanel({
      title: 'Volumes without redundancy',
      description: 'Replicated volumes that are down to one in-sync replica and are not resyncing.',
      unit: 'short',
      queries: { count: ifKnown(WITHOUT_REDUNDANCY) },
      colors: WARNING,
    }),
    statPanel({
      title: 'Degraded volumes',
      description: 'Available volumes with a missing, offline, slow or resyncing replica, or with I/O errors.',
      unit: 'short',
      queries: { count: ifKnown(clusterView('ashlar_cluster_degraded_volumes')) },
      colors: WARNING,
    }),
    statPanel({
      title: 'Failed devices',
      description: 'Missing or damaged devices. See the "Devices and pools" dashboard.',
      unit: 'short',
      queries: { count: conditions('DeviceMissing') },
      colors: WARNING,
    }),
    statPanel({
      title: 'Slow devices and nodes',
      description: 'Devices, nodes and links that are much slower than their peers.',
      unit: 'short',
      queries: { count: conditions('DeviceSlow', 'NodeSlow', 'NetworkSlow') },
      colors: WARNING,
    }),
    statPanel({
      title: 'Nearly full pools',
      description: 'Pools whose free or unreserved space is low, including full ones.',
      unit: 'short',
      queries: { count: conditions('PoolNearFull', 'PoolFull') },
      colors: WARNING,
    }),
    statPanel({
      title: 'Full pools',
      description: 'Pools in which writes to thin volumes and overwrites after a snapshot are about to stop.',
      unit: 'short',
      queries: { count: conditions('PoolFull') },
      colors: CRITICAL,
    }),
    statPanel({
      title: 'Failed network links',
      description: 'Nodes with an address that is unreachable or missing. Their traffic uses another network.',
      unit: 'short',
      queries: { count: conditions('NetworkPathDown', 'AddressMissing', 'AddressUnusable') },
      colors: WARNING,
    }),
    statPanel({
      title: 'Unstable nodes',
      description: 'Nodes that keep crashing, losing contact or becoming slow, and are avoided until they are stable.',
      unit: 'short',
      queries: { count: conditions('NodeUnstable') },
      colors: WARNING,
    }),
    statPanel({
      title: 'Congested volumes',
      description: 'Volumes whose requests wait for a full link.',
      unit: 'short',
      queries: { count: conditions('VolumeCongested') },
      colors: WARNING,
    }),
    statPanel({
      title: 'Missing standby paths',
      description: 'Volumes with a host whose I/O a failover can stall.',
      unit: 'short',
      queries: { count: conditions('HostStandbyMissing') },
      colors: WARNING,
    }),
    statPanel({
      title: 'Nodes low on resources',
      description: 'Nodes that lack file descriptors, memory or threads.',
      unit: 'short',
      queries: { count: conditions('NodeResourcesLow') },
      colors: WARNING,
    }),
    statPanel({
      title: 'No space for rebuilds',
      description: 'Warnings that the replicas of a node are not rebuilt, or could not be, for lack of space.',
      unit: 'short',
      queries: { count: conditions('SpareCapacityLow', 'RebuildWithheld') },
      colors: WARNING,
    }),
    tablePanel({
      title: 'Conditions',
      description: 'Up to 100 conditions of each kind. `ashlar cluster check` adds causes and remedies.',
      unit: 'short',
      queries: { conditions: clusterView('ashlar_health_condition', 'severity, kind, object') },
      columns: { severity: 'Severity', kind: 'Kind', object: 'Object' },
    }),
    tablePanel({
      title: 'Nodes without metrics',
      description: 'Nodes that Prometheus cannot scrape. The graphs omit their volumes and devices.',
      unit: 'short',
      queries: { nodes: withNodeName(`${UP} == 0`) },
      columns: { node_name: 'Node', instance: 'Address' },
    }),
    tablePanel({
      title: 'Unhealthy volumes',
      description: 'The 100 unhealthy volumes with the most data left to resync, and up to 100 unavailable ones.',
      unit: 'bytes',
      queries: {
        remaining: [
          REPORTED,
          unreported('VolumeUnavailable', 'unavailable'),
          unreported('VolumeStatusUnknown', 'unknown'),
        ].join(' or on (name) '),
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
    graphPanel({
      title: 'Volume locality',
      description: 'Volumes with connected hosts, by whether their I/O is local. `ashlar volume show` has the reason.',
      unit: 'short',
      queries: { '{{state}}': clusterView('ashlar_cluster_volume_locality', 'state') },
      span: 24,
    }),
  ],
  Capacity: [
    graphPanel({
      title: 'Available capacity over time',
      description: 'Total size of the volumes with two replicas that still fit, as in "ashlar status".',
      unit: 'bytes',
      queries: { available: AVAILABLE },
      span: 24,
    }),
    graphPanel({
      title: 'Used capacity',
      description: 'Share of total device space that holds data. Not shown while a node cannot be scraped.',
      unit: 'percentunit',
      queries: { used: ifAllScraped('sum(ashlar_device_space_bytes{state="used"}) / sum(ashlar_device_space_bytes)') },
      span: 12,
    }),
    graphPanel({
      title: 'Provisioned capacity',
      description:
        'Share of pool capacity that is reserved, or held by thin volumes, snapshots and the trash.' +
        ' Not shown while a node cannot be scraped.',
      unit: 'percentunit',
      queries: {
        provisioned: ifAllScraped(
          'sum(ashlar_pool_space_bytes{state="provisioned"}) / sum(ashlar_pool_space_bytes{state="capacity"})',
        ),
      },
      span: 12,
    }),
    graphPanel({
      title: 'Capacity by project',
      description: 'Top 10 projects by provisioned space, with all replicas and snapshots.',
      unit: 'bytes',
      queries: { '{{project}}': top(10, 'max by (project) (ashlar_project_provisioned_bytes)') },
      span: 12,
    }),
    graphPanel({
      title: 'Project quotas',
      description: 'Top 10 projects by the share of their quota that is in use. Empty without quotas.',
      unit: 'percentunit',
      queries: {
        '{{project}}': top(
          10,
          'max by (project) (ashlar_project_provisioned_bytes / (ashlar_project_quota_bytes > 0))',
        ),
      },
      span: 12,
    }),
  ],
  Snapshots: [
    graphPanel({
      title: 'Snapshot space',
      description: 'Top 10 volumes by the space that their snapshots hold in one replica.',
      unit: 'bytes',
      queries: { '{{name}}': withName(top(10, 'max by (volume) (ashlar_volume_snapshot_held_bytes)')) },
      links: [TO_VOLUME],
      span: 12,
    }),
    graphPanel({
      title: 'Aborted snapshots',
      description: 'Snapshots aborted by a fault or a change of primary. Run `ashlar events` for the causes.',
      unit: 'short',
      queries: { aborted: 'round(max(increase(ashlar_cluster_snapshot_aborts_total[$__rate_interval])))' },
      span: 12,
    }),
  ],
});
