// Device failures, capacity and latency.

import { board, bottom, graphPanel, tablePanel, quantile, top, withNodeName } from './panels.js';

const withPath = (expression) =>
  `(${expression}) * on (instance, device) group_left (path) max by (instance, device, path) (ashlar_device_info)`;
const LEGEND = '{{node_name}} {{path}}';
const latency = (operation) =>
  withPath(top(20, quantile(0.99, 'device', `operation="${operation}"`, 'instance, device')));

export default board('device', 'Devices and pools', 'Device failures, capacity and latency.', ['cluster', 'node'], {
  Health: [
    tablePanel({
      title: 'Failed devices',
      description: 'Missing or failed devices. Run `ashlar device list` on the node for the cause.',
      unit: 'short',
      queries: { failed: withNodeName(withPath('ashlar_device_failed == 1')) },
      columns: { node_name: 'Node', path: 'Path', device: 'Device' },
    }),
    graphPanel({
      title: 'Errors',
      description: 'Device I/O errors per second. Errors often precede a failure.',
      unit: 'ops',
      queries: {
        [`${LEGEND} {{operation}}`]: withPath(top(20, 'rate(ashlar_device_errors_total[$__rate_interval])')),
      },
      span: 12,
    }),
    graphPanel({
      title: 'Metadata errors',
      description: 'Top 20 devices by bad copies of metadata in the last day. Each is replaced by its other copy.',
      unit: 'short',
      queries: { [LEGEND]: withPath(top(20, 'increase(ashlar_device_metadata_errors_total[1d])')) },
      span: 24,
    }),
  ],
  SMART: [
    graphPanel({
      title: 'Wear',
      description: 'Top 20 drives by the used part of their rated endurance.',
      unit: 'percentunit',
      queries: { [LEGEND]: withPath(top(20, 'ashlar_drive_wear_ratio')) },
    }),
    graphPanel({
      title: 'Spare capacity',
      description: 'The 20 drives with the least spare capacity left. A drive that runs out is drained.',
      unit: 'percentunit',
      queries: { [LEGEND]: withPath(bottom(20, 'ashlar_drive_spare_ratio')) },
    }),
    graphPanel({
      title: 'Temperature',
      description: 'The 20 hottest drives. Drives slow down near their limit.',
      unit: 'celsius',
      queries: { [LEGEND]: withPath(top(20, 'ashlar_drive_temperature_celsius')) },
    }),
    graphPanel({
      title: 'Media errors',
      description: 'Top 20 drives by unrecovered errors in the last day.',
      unit: 'short',
      queries: { [LEGEND]: withPath(top(20, 'increase(ashlar_drive_media_errors_total[1d])')) },
    }),
  ],
  Capacity: [
    graphPanel({
      title: 'Space used',
      description: 'Top 20 devices by space used. Writes that allocate space stop on a full device.',
      unit: 'percentunit',
      queries: {
        [LEGEND]: withPath(
          top(
            20,
            'sum by (instance, device) (ashlar_device_space_bytes{state="used"})' +
              ' / (sum by (instance, device) (ashlar_device_space_bytes) > 0)',
          ),
        ),
      },
    }),
    graphPanel({
      title: 'Time until full',
      description: 'Time until each node is full, extrapolated from the last day. Shown only if usage is growing.',
      unit: 's',
      queries: {
        '{{node_name}}': bottom(
          20,
          'sum by (instance) (ashlar_device_space_bytes{state="free"})' +
            ' / (sum by (instance) (deriv(ashlar_device_space_bytes{state="used"}[1d])) > 0)',
        ),
      },
    }),
    graphPanel({
      title: 'Provisioned capacity by pool',
      description: 'Share of each pool that is provisioned to volumes.',
      unit: 'percentunit',
      queries: {
        '{{node_name}} {{name}}':
          top(
            20,
            'max by (instance, pool) (ashlar_pool_space_bytes{state="provisioned"})' +
              ' / (max by (instance, pool) (ashlar_pool_space_bytes{state="capacity"}) > 0)',
          ) + ' * on (instance, pool) group_left (name) ashlar_pool_info',
      },
    }),
    graphPanel({
      title: 'Trash by pool',
      description: 'Space that deleted volumes hold. After an hour, they are purged if it is needed.',
      unit: 'bytes',
      queries: {
        '{{node_name}} {{name}}':
          top(20, 'max by (instance, pool) (ashlar_pool_space_bytes{state="trash"})') +
          ' * on (instance, pool) group_left (name) ashlar_pool_info',
      },
    }),
  ],
  Performance: [
    graphPanel({
      title: 'Read latency (p99)',
      description: 'Top 20 devices by read latency.',
      unit: 's',
      queries: { [LEGEND]: latency('read') },
    }),
    graphPanel({
      title: 'Write latency (p99)',
      description: 'Top 20 devices by write latency. Volume writes wait for the slowest replica.',
      unit: 's',
      queries: { [LEGEND]: latency('write') },
    }),
    graphPanel({
      title: 'Flush latency (p99)',
      description: 'Top 20 devices by flush latency. Applies to devices with a volatile write cache.',
      unit: 's',
      queries: { [LEGEND]: latency('flush') },
    }),
    graphPanel({
      title: 'Operations',
      description: 'Top 20 devices by IOPS.',
      unit: 'iops',
      queries: {
        [LEGEND]: withPath(
          top(20, 'sum by (instance, device) (rate(ashlar_device_latency_seconds_count[$__rate_interval]))'),
        ),
      },
      span: 12,
    }),
    graphPanel({
      title: 'Metadata I/O',
      description: 'Journal writes and other metadata operations per second.',
      unit: 'iops',
      queries: { '{{kind}}': 'sum by (kind) (rate(ashlar_device_metadata_io_total[$__rate_interval]))' },
      span: 12,
    }),
    graphPanel({
      title: 'Writes by method',
      description:
        'Data writes per second. Fresh writes go to blocks without data. An overwrite either waits for its journal' +
        ' record, or goes through the write log and is written twice.',
      unit: 'iops',
      queries: { '{{method}}': 'sum by (method) (rate(ashlar_device_writes_total[$__rate_interval]))' },
      span: 12,
    }),
    graphPanel({
      title: 'Write log backlog',
      description: 'Top 20 devices by logged data that waits to be written in place. The limit is 4 MiB per lane.',
      unit: 'bytes',
      queries: { [LEGEND]: withPath(top(20, 'ashlar_device_write_log_backlog_bytes')) },
      span: 12,
    }),
  ],
});
