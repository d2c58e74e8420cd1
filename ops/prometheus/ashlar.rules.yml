# Recording rules. Every node exports the same cluster-wide values, so they are aggregated with `max`.
groups:
  - name: ashlar
    rules:
      - record: cluster:ashlar_volumes:count
        expr: max by (cluster) (sum by (cluster, instance) (ashlar_cluster_volumes))

      # Without a leader, node failures are not detected, so count the volumes that no node reports as available.
      - record: cluster:ashlar_unavailable_volumes:count
        expr: >-
          max by (cluster) (ashlar_cluster_volumes{state="unavailable"})
          unless on (cluster) max by (cluster) (ashlar_control_leader_known) == 0
          or clamp_min(cluster:ashlar_volumes:count
          - count by (cluster) (count by (cluster, volume) (ashlar_volume_health{health!="unavailable"})), 0)
          or cluster:ashlar_volumes:count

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
