# Alerting rules. Severities: page (act now), ticket (act during working hours), info (no action). Volume alerts are
# aggregated rather than raised per volume. Each alert has a runbook of the same name; prefix the `runbook_url` values
# with the address at which you publish them.
groups:
  - name: ashlar-nodes
    rules:
      - alert: AshlarNodeDown
        expr: max by (cluster, object) (object:ashlar_condition:present{kind="NodeDown"})
        for: 1m
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.object }} is unreachable'
          runbook_url: docs/runbooks/AshlarNodeDown.md

      - alert: AshlarNodeRestarting
        expr: changes(ashlar_start_time_seconds[30m]) > 3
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
        expr: count by (cluster) (up{job="ashlar"} == 0) or absent(up{job="ashlar"})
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
      - alert: AshlarVolumesUnavailable
        expr: cluster:ashlar_unavailable_volumes:count > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: '{{ $value }} volume(s) are unavailable; host I/O is blocked'
          runbook_url: docs/runbooks/AshlarVolumesUnavailable.md

      - alert: AshlarNoRedundancy
        expr: sum by (cluster) (cluster:ashlar_conditions:count{kind="VolumeNoRedundancy"}) > 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: '{{ $value }} volume(s) have only one in-sync replica'
          runbook_url: docs/runbooks/AshlarNoRedundancy.md

      # The conditions alone would include stalled and locked volumes. The count alone would repeat the alerts for slow
      # replicas and I/O errors.
      - alert: AshlarVolumesDegraded
        expr: >-
          cluster:ashlar_degraded_volumes:count > 0 and
          sum by (cluster) (cluster:ashlar_conditions:count{kind=~"VolumeDegraded|VolumeNoRedundancy|VolumeResyncing"})
          > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} volume(s) have been degraded for an hour'
          runbook_url: docs/runbooks/AshlarVolumesDegraded.md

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

      - alert: AshlarFailover
        expr: max by (cluster) (increase(ashlar_cluster_failovers_total[10m])) > 0
        labels: { severity: info }
        annotations:
          summary: 'About {{ $value | printf "%.0f" }} volume(s) failed over to a new primary'
          runbook_url: docs/runbooks/AshlarFailover.md

      - alert: AshlarDataLost
        expr: sum by (cluster) (max_over_time(cluster:ashlar_conditions:count{kind="VolumeDataLost"}[5m])) > 0
        labels: { severity: page }
        annotations:
          summary: '{{ $value }} volume(s) have blocks without an intact replica'
          runbook_url: docs/runbooks/AshlarDataLost.md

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
      - alert: AshlarDeviceFailed
        expr: max by (cluster, object) (object:ashlar_condition:present{kind=~"DeviceMissing|DeviceDamaged"})
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.object }} is missing or has failed'
          runbook_url: docs/runbooks/AshlarDeviceFailed.md

      - alert: AshlarDeviceErrors
        expr: sum by (cluster, instance, device) (increase(ashlar_device_errors_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: 'Device {{ $labels.device }} on {{ $labels.instance }} is returning I/O errors'
          runbook_url: docs/runbooks/AshlarDeviceErrors.md

      - alert: AshlarDeviceSlow
        expr: max by (cluster, object) (object:ashlar_condition:present{kind="DeviceSlow"})
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.object }} is much slower than its peers'
          runbook_url: docs/runbooks/AshlarDeviceSlow.md

      # Days until full, extrapolated from the last six hours.
      - alert: AshlarPoolFilling
        expr: pool:ashlar_free_space:ratio / -(deriv(pool:ashlar_free_space:ratio[6h]) < 0) / 86400 < 4
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: 'Pool {{ $labels.pool }} on {{ $labels.instance }} will be full in {{ $value | printf "%.1f" }} days'
          runbook_url: docs/runbooks/AshlarPoolFilling.md

      - alert: AshlarPoolFull
        expr: max by (cluster, object) (object:ashlar_condition:present{kind="PoolFull"})
        for: 1m
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.object }} has almost no unreserved space left'
          runbook_url: docs/runbooks/AshlarPoolFull.md

      - alert: AshlarSnapshotLimitNear
        expr: >-
          max by (cluster, object)
          (object:ashlar_condition:present{kind=~"SnapshotIndexLarge|CloneCountHigh"})
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.object }} is close to a limit for snapshots or clones'
          runbook_url: docs/runbooks/AshlarSnapshotLimitNear.md

      - alert: AshlarBackupBehind
        expr: >-
          max by (cluster, object)
          (object:ashlar_condition:present{
          kind=~"BackupFailing|BackupOverdue|BackupsStopped|SnapshotOverdue|RestoreFailing|StandbyLagging"})
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: 'The backups or the restore of {{ $labels.object }} are failing or late'
          runbook_url: docs/runbooks/AshlarBackupBehind.md

      - alert: AshlarBackupDamaged
        expr: >-
          max by (cluster, object)
          (object:ashlar_condition:present{kind=~"BackupDamaged|BackupUnverified|RestoreIncomplete"})
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: 'Backups of {{ $labels.object }} are damaged or unverified, or its restore has skipped damage'
          runbook_url: docs/runbooks/AshlarBackupDamaged.md

  - name: ashlar-control
    rules:
      - alert: AshlarNoLeader
        expr: sum by (cluster) (cluster:ashlar_conditions:count{kind="NoLeader"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: 'The control plane has no leader: no volume can fail over'
          runbook_url: docs/runbooks/AshlarNoLeader.md

      - alert: AshlarQuorumAtRisk
        expr: sum by (cluster) (cluster:ashlar_conditions:count{kind="QuorumAtRisk"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: 'The control plane will lose quorum if one more voter fails'
          runbook_url: docs/runbooks/AshlarQuorumAtRisk.md

      - alert: AshlarMemberFailed
        expr: max by (cluster, instance) (ashlar_health_conditions{kind="MemberFailed"}) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: 'The Raft member on {{ $labels.instance }} has failed'
          runbook_url: docs/runbooks/AshlarMemberFailed.md

      - alert: AshlarCredentialExpiring
        expr: max by (cluster, object) (object:ashlar_condition:present{kind="CredentialExpiring"})
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.object }} has expired or expires within 14 days'
          runbook_url: docs/runbooks/AshlarCredentialExpiring.md

  # All kinds of health conditions without an alert of their own. A cordon is deliberate.
  - name: ashlar-conditions
    rules:
      - alert: AshlarHealthCritical
        expr: >-
          cluster:ashlar_conditions:count{severity="critical",
          kind!~"NoLeader|MemberFailed|PoolFull|Volume(Unavailable|StatusUnknown|Stalled|DataLost)"} > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: '{{ $value }} {{ $labels.kind }} condition(s)'
          runbook_url: docs/runbooks/AshlarHealthCritical.md

      - alert: AshlarHealthWarning
        expr: >-
          cluster:ashlar_conditions:count{severity="warning",
          kind!~"QuorumAtRisk|CredentialExpiring|Node(Down|Cordoned)|Device(Missing|Damaged|Slow)",
          kind!~"Volume(Degraded|NoRedundancy|Resyncing)|Snapshot(IndexLarge|Overdue)",
          kind!~"Backup(Damaged|Unverified)|RestoreIncomplete",
          kind!~"Backup(Failing|Overdue)|BackupsStopped|RestoreFailing|StandbyLagging"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} {{ $labels.kind }} condition(s)'
          runbook_url: docs/runbooks/AshlarHealthWarning.md

  # Multiwindow burn-rate alerts on 30-day error budgets: page on a fast burn, ticket on a slow burn. The short window
  # clears the alert soon after recovery.
  - name: ashlar-budgets
    rules:
      - alert: AshlarAvailabilityBudget
        expr: >-
          avg_over_time(cluster:ashlar_unavailable_volumes:ratio[1h]) > 14.4 * 0.001
          and avg_over_time(cluster:ashlar_unavailable_volumes:ratio[5m]) > 14.4 * 0.001
          or avg_over_time(cluster:ashlar_unavailable_volumes:ratio[6h]) > 6 * 0.001
          and avg_over_time(cluster:ashlar_unavailable_volumes:ratio[30m]) > 6 * 0.001
        labels: { severity: page }
        annotations: &availability
          summary: 'Volume availability is below the 99.9% objective'
          runbook_url: docs/runbooks/AshlarAvailabilityBudget.md
      - alert: AshlarAvailabilityBudget
        expr: >-
          avg_over_time(cluster:ashlar_unavailable_volumes:ratio[3d]) > 0.001
          and avg_over_time(cluster:ashlar_unavailable_volumes:ratio[6h]) > 0.001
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
