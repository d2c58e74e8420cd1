# Alerting rules. Severities: page (act now) and ticket (act during working hours). Each alert has a runbook of the same
# name; prefix the `runbook_url` values with the address at which you publish them. Needs Prometheus 2.42 or later.
groups:
  # One alert for each incident that is not planned. The alerts of the other groups cover what is no incident, and use
  # `unless` to stay silent once an incident describes the same problem.
  - name: ashlar-incidents
    rules:
      # The kind and the summary of an incident change while it lasts. As labels, they would start a new alert each
      # time, so the annotation looks them up. `keep_firing_for` covers the seconds in which a new leader has not
      # noticed the fault yet, and the minute between a ticket and the page that replaces it.
      - alert: AshlarIncident
        expr: incident:ashlar_urgent:info
        for: 1m
        keep_firing_for: 1m
        labels: { severity: page }
        annotations: &incident
          summary: >-
            {{ with printf "incident:ashlar_open:info{cluster=%q, id=%q}" $labels.cluster $labels.id | query -}}
            {{ with (first .).Labels }}[{{ .severity }}] {{ .summary }} (incident {{ .id }}, {{ .kind }}){{ end }}
            {{- end }}
            {{- range printf "cluster:ashlar_volumes_without_redundancy:count{cluster=%q} > 0" $labels.cluster | query
            }}; {{ .Value }} volume(s) in the cluster have only one in-sync replica{{ end }}
          runbook_url: docs/runbooks/AshlarIncident.md

      # A resync needs no action, so it gets a ticket only once its incident is an hour old.
      - alert: AshlarIncident
        expr: >-
          group by (cluster, id) (incident:ashlar_open:info{severity="warning"})
          unless incident:ashlar_urgent:info
          unless on (cluster, id) (incident:ashlar_open:info{kind="VolumeResyncing"}
          unless on (cluster, id) incident:ashlar_open:info offset 45m)
        for: 15m
        keep_firing_for: 1m
        labels: { severity: ticket }
        annotations: *incident

      # The ID is not a label here, because nodes that cannot reach each other may number the outage differently.
      - alert: AshlarNoLeader
        expr: group by (cluster) (incident:ashlar_open:info{kind="NoLeader"})
        for: 1m
        labels: { severity: page }
        annotations:
          summary: >-
            {{ with printf "incident:ashlar_open:info{cluster=%q, kind='NoLeader'}" $labels.cluster | query -}}
            {{ with (sortByLabel "id" . | first).Labels }}[critical] {{ .summary }} (incident {{ .id }}){{ end }}
            {{- end }}
          runbook_url: docs/runbooks/AshlarNoLeader.md

      # A failed member exports no incidents. If any other member works, that one reports the failure as an incident.
      - alert: AshlarMemberFailed
        expr: >-
          count by (cluster) (ashlar_health_conditions{kind="MemberFailed"} > 0)
          unless on (cluster) incident:ashlar_open:info
        for: 1m
        labels: { severity: page }
        annotations:
          summary: 'The Raft member has failed on {{ $value }} node(s), and no other node reports on the cluster'
          runbook_url: docs/runbooks/AshlarMemberFailed.md

  - name: ashlar-nodes
    rules:
      - alert: AshlarNodeRestarting
        expr: >-
          changes(ashlar_start_time_seconds[30m]) > 3
          unless on (cluster) incident:ashlar_open:info{kind=~"NodeDown|NodeUnstable"}
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} keeps restarting'
          runbook_url: docs/runbooks/AshlarNodeRestarting.md

      - alert: AshlarClusterUnreachable
        expr: count by (cluster) (up{job="ashlar"} == 0) == count by (cluster) (up{job="ashlar"})
        for: 2m
        labels: { severity: page }
        annotations:
          summary: 'All {{ $value }} node(s) are failing scrapes; the cluster may be down'
          runbook_url: docs/runbooks/AshlarClusterUnreachable.md

      - alert: AshlarNoMetrics
        expr: >-
          count by (cluster) (up{job="ashlar"} == 0)
          unless on (cluster) incident:ashlar_open:info{kind=~"NodeDown|NoLeader"}
          or absent(up{job="ashlar"})
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} node(s) cannot be scraped'
          runbook_url: docs/runbooks/AshlarNoMetrics.md

      - alert: AshlarConfigReloadFailed
        expr: ashlar_config_applied == 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} failed to apply its configuration'
          runbook_url: docs/runbooks/AshlarConfigReloadFailed.md

      - alert: AshlarTransferProcessFailing
        expr: sum by (cluster, instance) (increase(ashlar_transfer_process_failures_total[30m])) > 3
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'The processes that access backup targets keep failing on {{ $labels.instance }}'
          runbook_url: docs/runbooks/AshlarTransferProcessFailing.md

  - name: ashlar-volumes
    rules:
      - alert: AshlarResyncStalled
        expr: >-
          count by (cluster) (
          min_over_time(ashlar_volume_resync_remaining_bytes[30m]) > 0
          and delta(ashlar_volume_resync_remaining_bytes[30m]) >= 0)
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: 'Resync of {{ $value }} volume(s) has made no progress for 30 minutes'
          runbook_url: docs/runbooks/AshlarResyncStalled.md

      - alert: AshlarCorruption
        # The second clause covers a series that starts above zero, for example after a failover.
        expr: >-
          sum by (cluster, instance) (increase(ashlar_volume_blocks_total{event="corrupted"}[1h])) > 0
          or sum by (cluster, instance) (last_over_time(ashlar_volume_blocks_total{event="corrupted"}[1h])
          unless last_over_time(ashlar_volume_blocks_total{event="corrupted"}[1h] offset 1h)) > 0
        labels: { severity: ticket }
        annotations:
          summary: 'Corrupt blocks detected in volumes served by {{ $labels.instance }}'
          runbook_url: docs/runbooks/AshlarCorruption.md

  - name: ashlar-devices
    rules:
      - alert: AshlarDeviceErrors
        expr: >-
          sum by (cluster, instance, device) (increase(ashlar_device_errors_total[15m])) > 0
          unless on (cluster, instance, device) ashlar_device_failed == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: 'Device {{ $labels.device }} on {{ $labels.instance }} is returning I/O errors'
          runbook_url: docs/runbooks/AshlarDeviceErrors.md

      # Days until full, extrapolated from the last six hours.
      - alert: AshlarPoolFilling
        expr: >-
          pool:ashlar_free_space:ratio / -(deriv(pool:ashlar_free_space:ratio[6h]) < 0) / 86400 < 4
          unless on (cluster) incident:ashlar_open:info{kind=~"PoolNearFull|PoolFull"}
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: 'Pool {{ $labels.pool }} on {{ $labels.instance }} will be full in {{ $value | printf "%.1f" }} days'
          runbook_url: docs/runbooks/AshlarPoolFilling.md

  # Multiwindow burn-rate alerts on 30-day error budgets: page on a fast burn, ticket on a slow burn. The short window
  # clears the alert soon after recovery.
  - name: ashlar-budgets
    rules:
      - alert: AshlarAvailabilityBudget
        expr: >-
          (avg_over_time(cluster:ashlar_unavailable_volumes:ratio[1h]) > 14.4 * 0.001
          and avg_over_time(cluster:ashlar_unavailable_volumes:ratio[5m]) > 14.4 * 0.001
          or avg_over_time(cluster:ashlar_unavailable_volumes:ratio[6h]) > 6 * 0.001
          and avg_over_time(cluster:ashlar_unavailable_volumes:ratio[30m]) > 6 * 0.001)
          unless on (cluster) incident:ashlar_open:info{severity="critical"}
        labels: { severity: page }
        annotations: &availability
          summary: 'Volume availability is below the 99.9% objective'
          runbook_url: docs/runbooks/AshlarAvailabilityBudget.md
      - alert: AshlarAvailabilityBudget
        expr: >-
          avg_over_time(cluster:ashlar_unavailable_volumes:ratio[3d]) > 0.001
          and avg_over_time(cluster:ashlar_unavailable_volumes:ratio[6h]) > 0.001
          unless on (cluster) incident:ashlar_open:info{severity="critical"}
        labels: { severity: ticket }
        annotations: *availability

      - alert: AshlarLatencyBudget
        expr: >-
          avg_over_time(cluster:ashlar_slow_operations:rate5m[1h])
          / avg_over_time(cluster:ashlar_operations:rate5m[1h]) > 14.4 * 0.01
          and avg_over_time(cluster:ashlar_slow_operations:rate5m[5m])
          / avg_over_time(cluster:ashlar_operations:rate5m[5m]) > 14.4 * 0.01
          or avg_over_time(cluster:ashlar_slow_operations:rate5m[6h])
          / avg_over_time(cluster:ashlar_operations:rate5m[6h]) > 6 * 0.01
          and avg_over_time(cluster:ashlar_slow_operations:rate5m[30m])
          / avg_over_time(cluster:ashlar_operations:rate5m[30m]) > 6 * 0.01
        labels: { severity: page }
        annotations: &latency
          summary: 'More than 1% of reads and writes take 8 ms or longer'
          runbook_url: docs/runbooks/AshlarLatencyBudget.md
      - alert: AshlarLatencyBudget
        expr: >-
          avg_over_time(cluster:ashlar_slow_operations:rate5m[3d])
          / avg_over_time(cluster:ashlar_operations:rate5m[3d]) > 0.01
          and avg_over_time(cluster:ashlar_slow_operations:rate5m[6h])
          / avg_over_time(cluster:ashlar_operations:rate5m[6h]) > 0.01
        labels: { severity: ticket }
        annotations: *latency
