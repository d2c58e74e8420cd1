// CPU usage, queues and latency by node, core and stage.

import { UP, WARNING, board, graphPanel, statPanel, quantile, top } from './panels.js';

export default board(
  'node',
  'Nodes and cores',
  'CPU usage, queues and latency by node, core and stage.',
  ['cluster', 'node'],
  {
    Nodes: [
      statPanel({
        title: 'Nodes down',
        description: 'Nodes that Prometheus cannot scrape. The other panels cover only the remaining nodes.',
        unit: 'short',
        queries: { nodes: `sum(1 - ${UP})` },
        colors: WARNING,
      }),
      statPanel({
        title: 'Versions',
        description: 'Number of distinct running versions. Should be 1 except during an upgrade.',
        unit: 'short',
        queries: { versions: 'count(count by (version) (ashlar_build_info))' },
        colors: { 0: 'blue', 2: 'yellow' },
      }),
      statPanel({
        title: 'Shortest uptime',
        description: 'Time since the most recent node start.',
        unit: 's',
        queries: { age: 'time() - max(ashlar_start_time_seconds)' },
      }),
      statPanel({
        title: 'Failed config reloads',
        description: 'Nodes that failed to apply their configuration. See their logs for the cause.',
        unit: 'short',
        queries: { nodes: 'sum(1 - ashlar_config_applied)' },
        colors: { 0: 'blue', 1: 'red' },
      }),
      statPanel({
        title: 'Volumes served',
        description: 'Volumes whose primary is one of the selected nodes.',
        unit: 'short',
        queries: { volumes: 'count(ashlar_volume_info) or 0 * count(ashlar_build_info)' },
        span: 8,
      }),
    ],
    CPU: [
      graphPanel({
        title: 'CPU usage',
        description: 'Top 20 nodes by busy time, as a share of what all their data threads could do.',
        unit: 'percentunit',
        queries: {
          '{{node_name}}': top(
            20,
            'avg by (instance) (rate(ashlar_thread_time_seconds_total{state="busy"}[$__rate_interval]))',
          ),
        },
      }),
      graphPanel({
        title: 'Threads in use',
        description: 'Top 20 nodes by data threads that run cores. The number follows the load.',
        unit: 'short',
        queries: { '{{node_name}}': top(20, 'count by (instance) (ashlar_thread_cores > 0)') },
      }),
      graphPanel({
        title: 'Busiest threads',
        description: 'Top 20 data threads. A light load shares one thread. Only one that stays near 100% is a limit.',
        unit: 'percentunit',
        queries: {
          '{{node_name}} thread {{thread}}': top(
            20,
            'rate(ashlar_thread_time_seconds_total{state="busy"}[$__rate_interval])',
          ),
        },
      }),
      graphPanel({
        title: 'Thread time by state',
        description: 'Share of data thread time spent busy, spinning and sleeping.',
        unit: 'percentunit',
        queries: {
          '{{state}}':
            'sum by (state) (rate(ashlar_thread_time_seconds_total[$__rate_interval]))' +
            ' / on () group_left () sum(rate(ashlar_thread_time_seconds_total[$__rate_interval]))',
        },
        span: 12,
      }),
      graphPanel({
        title: 'Core moves',
        description: 'Top 20 nodes by moves of cores between threads. A steady load causes none.',
        unit: 'ops',
        queries: { '{{node_name}}': top(20, 'rate(ashlar_core_moves_total[$__rate_interval])') },
        span: 12,
      }),
    ],
    'Latency by stage': [
      ...Object.entries({ Reads: 'read', Writes: 'write' }).map(([title, operation]) =>
        graphPanel({
          title: `${title} by stage`,
          description: 'Average latency per stage. The replication stage includes device time.',
          unit: 's',
          queries: {
            '{{stage}}':
              `sum by (stage) (rate(ashlar_stage_latency_seconds_sum{operation="${operation}"}[$__rate_interval]))` +
              ` / sum by (stage) (rate(ashlar_stage_latency_seconds_count{operation="${operation}"}[$__rate_interval]))`,
          },
        }),
      ),
      graphPanel({
        title: 'Replication latency by size (p99)',
        description: 'Latency of the replication stage, by I/O size.',
        unit: 's',
        queries: { '{{size}}': quantile(0.99, 'stage', 'stage="replication"', 'size') },
      }),
    ],
    Load: [
      graphPanel({
        title: 'Commands in flight',
        description: 'Top 20 cores by host commands in flight.',
        unit: 'short',
        queries: { '{{node_name}} core {{core}}': top(20, 'ashlar_core_commands') },
      }),
      graphPanel({
        title: 'Read latency by node (p99)',
        description: 'Top 20 nodes by read latency.',
        unit: 's',
        queries: { '{{node_name}}': top(20, quantile(0.99, 'core', 'operation="read"', 'instance')) },
      }),
      graphPanel({
        title: 'Write latency by node (p99)',
        description: 'Top 20 nodes by write latency.',
        unit: 's',
        queries: { '{{node_name}}': top(20, quantile(0.99, 'core', 'operation="write"', 'instance')) },
      }),
      graphPanel({
        title: 'Queues by core',
        description: 'NVMe I/O queues per core. They should be evenly distributed.',
        unit: 'short',
        queries: { '{{node_name}} core {{core}}': top(20, 'ashlar_core_queues{kind="io"}') },
      }),
      graphPanel({
        title: 'System calls per operation',
        description: 'A measure of batching. The value should fall as load rises.',
        unit: 'short',
        queries: {
          '{{node_name}}': top(
            20,
            'sum by (instance) (rate(ashlar_thread_syscalls_total[$__rate_interval]))' +
              ' / (sum by (instance) (rate(ashlar_volume_operations_total[$__rate_interval])) > 0)',
          ),
        },
      }),
      graphPanel({
        title: 'Tasks',
        description: 'Live tasks per core. Steady growth indicates a backlog or a leak.',
        unit: 'short',
        queries: { '{{node_name}} core {{core}}': top(20, 'ashlar_core_tasks') },
      }),
    ],
    Network: ['sent', 'received'].map((direction) =>
      graphPanel({
        title: `Data ${direction}`,
        description: 'Volume data for hosts, including its replication, and for rebuilds and other background work.',
        unit: 'Bps',
        queries: {
          '{{class}}':
            `sum by (class) (rate(ashlar_network_payload_bytes_total{direction="${direction}"}[$__rate_interval]))`,
        },
        span: 12,
      }),
    ),
    'Transfer processes': [
      graphPanel({
        title: 'Transfer processes',
        description: 'Processes that access backup targets. A node has one for each target that it is using.',
        unit: 'short',
        queries: { '{{node_name}}': top(20, 'ashlar_transfer_processes') },
        span: 12,
      }),
      graphPanel({
        title: 'Failed transfer processes',
        description: 'Processes that crashed or hung, and were replaced. Only the jobs of their target are affected.',
        unit: 'short',
        queries: {
          '{{reason}}': 'sum by (reason) (increase(ashlar_transfer_process_failures_total[$__rate_interval]))',
        },
        span: 12,
      }),
    ],
  },
);
