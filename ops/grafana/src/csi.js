// CSI calls and file system usage, as measured by the CSI sidecars and kubelets.

import { board, graphPanel, top } from './panels.js';

const DRIVER = 'driver_name="csi.ashlar.io"';
const METRICS = ['csi_sidecar_operations_seconds', 'csi_operations_seconds'];

// Combines the sidecar (controller) and kubelet (node) rates, grouped by the labels in `by`.
const csiRate = (suffix, by, labels = '') =>
  METRICS.map((metric) => `sum by (${by}) (rate(${metric}_${suffix}{${DRIVER}${labels}}[$__rate_interval]))`).join(
    ' or ',
  );

export default board(
  'csi',
  'Kubernetes',
  'CSI calls and file system usage, as measured by the CSI sidecars and kubelets.',
  [],
  {
    Calls: [
      graphPanel({
        title: 'CSI calls',
        description: 'Calls to the CSI plugin per second, by method.',
        unit: 'reqps',
        queries: { '{{method_name}}': csiRate('count', 'method_name') },
      }),
      graphPanel({
        title: 'Failed CSI calls',
        description: 'Kubernetes retries these; brief ABORTED errors are normal. See `kubectl describe` for causes.',
        unit: 'reqps',
        queries: {
          '{{method_name}} {{grpc_status_code}}': csiRate(
            'count',
            'method_name, grpc_status_code',
            ', grpc_status_code!="OK"',
          ),
        },
      }),
      graphPanel({
        title: 'CSI latency (p99)',
        description: 'Latency of CSI calls, by method. Slow calls delay pod startup.',
        unit: 's',
        queries: { '{{method_name}}': `histogram_quantile(0.99, ${csiRate('bucket', 'le, method_name')})` },
      }),
    ],
    Claims: [
      graphPanel({
        title: 'Busiest claims',
        description: 'Top 20 claims by host commands per second, as measured by the storage nodes.',
        unit: 'iops',
        queries: {
          '{{pvc_namespace}}/{{pvc_name}}': top(
            20,
            'sum by (volume) (rate(ashlar_volume_operations_total[$__rate_interval]))' +
              ' * on (volume) group_left (pvc_namespace, pvc_name)' +
              ' max by (volume, pvc_namespace, pvc_name) (ashlar_volume_claim_info)',
          ),
        },
        span: 24,
      }),
    ],
    'File systems': [
      graphPanel({
        title: 'Fullest file systems',
        description: 'Top 20 claims by file system usage, including claims of other drivers.',
        unit: 'percentunit',
        queries: {
          '{{namespace}}/{{persistentvolumeclaim}}': top(
            20,
            '1 - max by (namespace, persistentvolumeclaim) (kubelet_volume_stats_available_bytes)' +
              ' / max by (namespace, persistentvolumeclaim) (kubelet_volume_stats_capacity_bytes)',
          ),
        },
        span: 12,
      }),
      graphPanel({
        title: 'Abnormal volumes',
        description: 'Volumes whose condition is reported to Kubernetes as abnormal.',
        unit: 'short',
        queries: { volumes: 'sum(kubelet_volume_stats_health_status_abnormal)' },
        span: 12,
      }),
    ],
  },
);
