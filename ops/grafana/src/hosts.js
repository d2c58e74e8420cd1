// NVMe/TCP host connections and command errors.

import { board, graphPanel, top } from './panels.js';

export default board(
  'hosts',
  'Hosts and connections',
  'NVMe/TCP host connections and command errors.',
  ['cluster', 'node'],
  {
    Connections: [
      graphPanel({
        title: 'Connections',
        description: 'Host TCP connections, by node.',
        unit: 'short',
        queries: { '{{node_name}}': top(20, 'ashlar_connections') },
      }),
      graphPanel({
        title: 'Controllers',
        description: 'One controller per host and path. A drop without a rise elsewhere indicates a lost path.',
        unit: 'short',
        queries: { '{{node_name}}': top(20, 'ashlar_controllers') },
      }),
      graphPanel({
        title: 'Refused connections',
        description: 'Connections refused because a limit was reached.',
        unit: 'cps',
        queries: { '{{node_name}}': top(20, 'rate(ashlar_connections_refused_total[$__rate_interval])') },
      }),
      graphPanel({
        title: 'Authentications',
        description: 'Successful DH-HMAC-CHAP transactions, by node. Each queue of a host authenticates separately.',
        unit: 'ops',
        queries: { '{{node_name}}': top(20, 'rate(ashlar_host_authentications_total[$__rate_interval])') },
        span: 12,
      }),
      graphPanel({
        title: 'Authentication failures',
        description: 'Hosts refused or disconnected for their credentials, by reason. The node log names the hosts.',
        unit: 'ops',
        queries: {
          '{{reason}}': top(20, 'sum by (reason) (rate(ashlar_host_authentication_failures_total[$__rate_interval]))'),
        },
        span: 12,
      }),
    ],
    Errors: [
      graphPanel({
        title: 'Errors by status',
        description: 'Failed commands by NVMe status. Asymmetric Access errors are normal while a volume moves.',
        unit: 'ops',
        queries: {
          '{{status}}': top(20, 'sum by (status) (rate(ashlar_command_errors_total[$__rate_interval]))'),
        },
        span: 12,
      }),
      graphPanel({
        title: 'Errors by node',
        description: 'Failed host commands per second, by node.',
        unit: 'ops',
        queries: {
          '{{node_name}}': top(20, 'sum by (instance) (rate(ashlar_command_errors_total[$__rate_interval]))'),
        },
        span: 12,
      }),
    ],
  },
);
