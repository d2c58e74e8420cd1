// Raft quorum, replication lag, credentials and management API calls.

import { CRITICAL, board, bottom, graphPanel, ifKnown, statPanel, quantile, top } from './panels.js';

export default board(
  'control',
  'Control plane',
  'Raft quorum, replication lag, credentials and management API calls.',
  ['cluster', 'node'],
  {
    Quorum: [
      statPanel({
        title: 'Leader',
        description: '1 if there is a leader. Configuration changes and failover require one.',
        unit: 'short',
        queries: { leader: 'max(ashlar_control_leader_known)' },
        colors: { 0: 'red', 1: 'green' },
      }),
      statPanel({
        title: 'Tolerated failures',
        description: 'Additional voters that can fail without loss of quorum.',
        unit: 'short',
        queries: { members: 'max(ashlar_control_tolerated_failures)' },
        colors: { 0: 'yellow', 1: 'green' },
        // Only the leader exports the metric.
        scope: ['cluster'],
      }),
      statPanel({
        title: 'Voters',
        description: 'Number of voting Raft members.',
        unit: 'short',
        queries: { members: 'max(ashlar_control_members{role="voter"})' },
      }),
      statPanel({
        title: 'Failed members',
        description: 'Members stopped by a fatal error. Run `ashlar cluster status` on the node for the cause.',
        unit: 'short',
        queries: { members: ifKnown('sum(ashlar_control_failed)') },
        colors: CRITICAL,
      }),
      statPanel({
        title: 'Failovers (24h)',
        description: 'Volumes that failed over to a new primary.',
        unit: 'short',
        queries: { volumes: 'round(max(increase(ashlar_cluster_failovers_total[1d])))' },
        span: 8,
      }),
      graphPanel({
        title: 'Elections',
        description: 'Leader elections. Frequent elections indicate a slow disk or network.',
        unit: 'short',
        queries: { elections: 'round(max(increase(ashlar_control_elections_total[$__rate_interval])))' },
        span: 12,
      }),
      graphPanel({
        title: 'Term',
        description: 'Current Raft term. Each increase is an election.',
        unit: 'short',
        queries: { term: 'max(ashlar_control_term)' },
        span: 12,
      }),
    ],
    'Raft log': [
      graphPanel({
        title: 'Commit latency (p99)',
        description: 'Time to commit a command. This adds to failover time.',
        unit: 's',
        queries: { commit: quantile(0.99, 'control_commit') },
      }),
      graphPanel({
        title: 'Log fsync latency (p99)',
        description: 'Latency of durable Raft log writes, by node.',
        unit: 's',
        queries: { '{{node_name}}': top(20, quantile(0.99, 'control_fsync', '', 'instance')) },
      }),
      graphPanel({
        title: 'Replication lag',
        description: 'Log entries not yet replicated to each member.',
        unit: 'short',
        queries: { '{{name}}': top(20, 'ashlar_control_member_lag_entries') },
      }),
      graphPanel({
        title: 'Log size',
        description: 'Size of the retained Raft log. Unbounded growth means that compaction is not running.',
        unit: 'bytes',
        queries: { '{{node_name}}': top(20, 'ashlar_control_log_bytes') },
      }),
      graphPanel({
        title: 'Apply lag',
        description: 'Log entries not yet applied to the state machine, by node.',
        unit: 'short',
        queries: { '{{node_name}}': top(20, 'ashlar_control_lag_entries') },
      }),
      graphPanel({
        title: 'Snapshots',
        description: 'Raft snapshots transferred to lagging members.',
        unit: 'short',
        queries: {
          '{{direction}}': 'round(sum by (direction) (increase(ashlar_control_snapshots_total[$__rate_interval])))',
        },
      }),
    ],
    Credentials: [
      graphPanel({
        title: 'Time until expiry',
        description: 'Remaining validity of API credentials. Expired credentials are rejected.',
        unit: 's',
        queries: {
          '{{credential}}': bottom(20, 'min by (credential) (ashlar_credential_expiry_timestamp_seconds) - time()'),
        },
      }),
    ],
    'Management API': [
      graphPanel({
        title: 'Calls by method',
        description: 'Management API calls per second, including those from the CSI plugin.',
        unit: 'reqps',
        queries: { '{{method}}': top(20, 'sum by (method) (rate(ashlar_api_calls_total[$__rate_interval]))') },
      }),
      graphPanel({
        title: 'Calls by status code',
        description: 'Responses by gRPC status code. For errors, see `ashlar events` and the client log.',
        unit: 'reqps',
        queries: { '{{code}}': 'sum by (code) (rate(ashlar_api_calls_total[$__rate_interval]))' },
      }),
      graphPanel({
        title: 'API latency (p99)',
        description: 'Time from a request to the start of its response.',
        unit: 's',
        queries: { call: quantile(0.99, 'api') },
      }),
    ],
  },
);
