# Recording rules. Every node exports its own view of the cluster. The leader's view counts, because an isolated node
# sees all others as down. If no leader is scraped, the worst view counts.
groups:
  - name: ashlar
    rules:
      # Without a leader, the incidents of nodes become part of the outage. They are kept for a minute, so that an
      # election does not restart their alerts. An incident may then have several series.
      - record: incident:ashlar_open:info
        expr: >-
          group by (cluster, id, kind, severity, summary) (
          ashlar_incident and on (cluster, instance) ashlar_control_leader == 1
          or (ashlar_incident or max_over_time(ashlar_incident{kind!="NoLeader"}[1m]))
          unless on (cluster) ashlar_control_leader == 1)

      # Replicated volumes that have one in-sync replica, and no resync that is about to restore all the others. Zero
      # rather than absent, because `min_over_time` ignores gaps.
      - record: cluster:ashlar_volumes_without_redundancy:count
        expr: >-
          count by (cluster) (ashlar_volume_replicas{state="in_sync"} == 1
          and ignoring (state) ashlar_volume_replicas{state="desired"} > 1
          unless ignoring (state, health) ashlar_volume_health{health="resyncing"})
          or 0 * group by (cluster) (up{job="ashlar"})

      # The incidents that page: critical ones, nodes that are down, and the cause of a lasting lack of redundancy. No
      # metric names that cause, so the first of these that exists is taken: a node that is down, the other faults that
      # cost replicas, a planned absence (which does not page), and any other incident.
      - record: incident:ashlar_urgent:info
        expr: >-
          group by (cluster, id) (
          incident:ashlar_open:info{severity="critical", kind!="NoLeader"}
          or incident:ashlar_open:info{severity="warning", kind="NodeDown"}
          or (
          incident:ashlar_open:info{severity!="planned", kind=~"NodeDown|NoLeader"}
          or on (cluster) incident:ashlar_open:info{severity!="planned",
          kind=~"DeviceMissing|DeviceFailing|DeviceSlow|NodeSlow|NodeUnstable|PoolFull|VolumeDegraded"}
          or on (cluster) incident:ashlar_open:info{severity="planned", kind!="NodeCordoned"}
          or on (cluster) incident:ashlar_open:info
          ) and incident:ashlar_open:info{severity="warning"}
          and on (cluster) min_over_time(cluster:ashlar_volumes_without_redundancy:count[9m]) > 0)

      - record: cluster:ashlar_volumes:count
        expr: max by (cluster) (sum by (cluster, instance) (ashlar_cluster_volumes))

      - record: cluster:ashlar_unavailable_volumes:count
        expr: >-
          max by (cluster) (ashlar_cluster_volumes{state="unavailable"}
          and on (cluster, instance) ashlar_control_leader == 1)
          or max by (cluster) (ashlar_cluster_volumes{state="unavailable"}
          unless on (cluster) ashlar_control_leader == 1)

      # Availability SLO: below 0.1% over 30 days.
      - record: cluster:ashlar_unavailable_volumes:ratio
        expr: cluster:ashlar_unavailable_volumes:count / (cluster:ashlar_volumes:count > 0)

      # All reads and writes, and those that took 8 ms or longer. Latency SLO: fewer than 1% slow over 30 days.
      - record: cluster:ashlar_operations:rate5m
        expr: sum by (cluster) (rate(ashlar_core_latency_seconds_count[5m]))
      - record: cluster:ashlar_slow_operations:rate5m
        expr: >-
          cluster:ashlar_operations:rate5m
          - sum by (cluster) (rate(ashlar_core_latency_seconds_bucket{le="0.008192"}[5m]))

      - record: pool:ashlar_free_space:bytes
        expr: sum by (cluster, instance, pool) (ashlar_device_space_bytes{state="free"})
      - record: pool:ashlar_free_space:ratio
        expr: pool:ashlar_free_space:bytes / (sum by (cluster, instance, pool) (ashlar_device_space_bytes) > 0)
