# Checks that each alert fires when expected and not earlier. Run with `promtool test rules ashlar.test.yml`.
rule_files: [ashlar.rules.yml, ashlar.alerts.yml]
evaluation_interval: 1m
tests:
  - name: AshlarNodeDown
    interval: 1m
    input_series:
      - series: 'ashlar_health_condition{cluster="main", instance="a", kind="NodeDown", object="node b"}'
        values: '_x11 1x11'
    alert_rule_test:
      - { alertname: AshlarNodeDown, eval_time: 11m }
      - alertname: AshlarNodeDown
        eval_time: 14m
        exp_alerts:
          - exp_labels: { cluster: main, object: 'node b', severity: page }
            exp_annotations:
              summary: 'node b is unreachable'
              runbook_url: docs/runbooks/AshlarNodeDown.md

  - name: AshlarNodeRestarting (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_start_time_seconds{cluster="main", instance="a"}'
        values: '0x10 600x30 2400+60x20'
    alert_rule_test:
      - { alertname: AshlarNodeRestarting, eval_time: 40m }
      - alertname: AshlarNodeRestarting
        eval_time: 55m
        exp_alerts:
          - exp_labels: { cluster: main, instance: a, severity: ticket }
            exp_annotations:
              summary: 'a keeps restarting'
              runbook_url: docs/runbooks/AshlarNodeRestarting.md

  - name: AshlarClusterUnreachable (page)
    interval: 1m
    input_series:
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x10 0x20'
      - series: 'up{job="ashlar", cluster="main", instance="b"}'
        values: '1x15 0x15'
      - series: 'up{job="ashlar", cluster="other", instance="c"}'
        values: '1x30'
    alert_rule_test:
      - { alertname: AshlarClusterUnreachable, eval_time: 17m }
      - alertname: AshlarClusterUnreachable
        eval_time: 19m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: 'All 2 node(s) are failing scrapes; the cluster may be down'
              runbook_url: docs/runbooks/AshlarClusterUnreachable.md

  - name: AshlarNoMetrics (ticket)
    interval: 1m
    input_series:
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'up{job="ashlar", cluster="main", instance="b"}'
        values: '1x10 0x20'
    alert_rule_test:
      - { alertname: AshlarNoMetrics, eval_time: 14m }
      - alertname: AshlarNoMetrics
        eval_time: 17m
        exp_alerts:
          - exp_labels: { cluster: main, severity: ticket }
            exp_annotations:
              summary: '1 node(s) cannot be scraped'
              runbook_url: docs/runbooks/AshlarNoMetrics.md

  - name: AshlarConfigReloadFailed (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_config_applied{cluster="main", instance="a"}'
        values: '1x10 0x20'
    alert_rule_test:
      - { alertname: AshlarConfigReloadFailed, eval_time: 19m }
      - alertname: AshlarConfigReloadFailed
        eval_time: 22m
        exp_alerts:
          - exp_labels: { cluster: main, instance: a, severity: ticket }
            exp_annotations:
              summary: 'a failed to apply its configuration'
              runbook_url: docs/runbooks/AshlarConfigReloadFailed.md

  - name: AshlarTransferProcessFailing (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_transfer_process_failures_total{cluster="main", instance="a", reason="crashed"}'
        values: '0x10 1x30 2+1x20'
    alert_rule_test:
      - { alertname: AshlarTransferProcessFailing, eval_time: 40m }
      - alertname: AshlarTransferProcessFailing
        eval_time: 55m
        exp_alerts:
          - exp_labels: { cluster: main, instance: a, severity: ticket }
            exp_annotations:
              summary: 'The processes that access backup targets keep failing on a'
              runbook_url: docs/runbooks/AshlarTransferProcessFailing.md

  - name: AshlarVolumesUnavailable (page)
    interval: 1m
    input_series:
      - series: 'ashlar_cluster_volumes{cluster="main", instance="a", state="unavailable"}'
        values: '0x10 3x10'
    alert_rule_test:
      - { alertname: AshlarVolumesUnavailable, eval_time: 11m }
      - alertname: AshlarVolumesUnavailable
        eval_time: 13m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: '3 volume(s) are unavailable; host I/O is blocked'
              runbook_url: docs/runbooks/AshlarVolumesUnavailable.md

  - name: the view of an isolated node counts only once there is no leader
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x10 0x10'
      - series: 'ashlar_cluster_volumes{cluster="main", instance="a", state="unavailable"}'
        values: '0x20'
      - series: 'ashlar_cluster_volumes{cluster="main", instance="b", state="unavailable"}'
        values: '2x20'
      - series: 'ashlar_health_conditions{cluster="main", instance="b", kind="NoLeader"}'
        values: '1x20'
      - series: 'ashlar_health_condition{cluster="main", instance="b", kind="NodeDown", object="node a"}'
        values: '1x20'
    alert_rule_test:
      - { alertname: AshlarNoLeader, eval_time: 11m }
      - { alertname: AshlarNodeDown, eval_time: 11m }
      - { alertname: AshlarVolumesUnavailable, eval_time: 11m }
      - alertname: AshlarVolumesUnavailable
        eval_time: 13m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: '2 volume(s) are unavailable; host I/O is blocked'
              runbook_url: docs/runbooks/AshlarVolumesUnavailable.md

  - name: AshlarHealthCritical
    interval: 1m
    input_series:
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="VolumeIoErrors", severity="critical"}'
        values: '0x10 1x11'
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="NoLeader", severity="critical"}'
        values: '1x40'
    alert_rule_test:
      - { alertname: AshlarHealthCritical, eval_time: 11m }
      - alertname: AshlarHealthCritical
        eval_time: 14m
        exp_alerts:
          - exp_labels: { cluster: main, kind: VolumeIoErrors, severity: page }
            exp_annotations:
              summary: '1 VolumeIoErrors condition(s)'
              runbook_url: docs/runbooks/AshlarHealthCritical.md

  - name: AshlarHealthWarning
    interval: 1m
    input_series:
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="NodeSlow", severity="warning"}'
        values: '0x10 1x25'
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="NodeDown", severity="warning"}'
        values: '1x40'
    alert_rule_test:
      - { alertname: AshlarHealthWarning, eval_time: 25m }
      - alertname: AshlarHealthWarning
        eval_time: 28m
        exp_alerts:
          - exp_labels: { cluster: main, kind: NodeSlow, severity: ticket }
            exp_annotations:
              summary: '1 NodeSlow condition(s)'
              runbook_url: docs/runbooks/AshlarHealthWarning.md

  - name: AshlarNoRedundancy
    interval: 1m
    input_series:
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="VolumeNoRedundancy"}'
        values: '0x10 1x20'
    alert_rule_test:
      - { alertname: AshlarNoRedundancy, eval_time: 20m }
      - alertname: AshlarNoRedundancy
        eval_time: 23m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: '1 volume(s) have only one in-sync replica'
              runbook_url: docs/runbooks/AshlarNoRedundancy.md

  - name: AshlarVolumesDegraded
    interval: 1m
    input_series:
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="VolumeDegraded"}'
        values: '0x10 2x70'
      # The second volume is unavailable, as is the only one of the other cluster.
      - series: 'ashlar_cluster_degraded_volumes{cluster="main", instance="a"}'
        values: '0x10 1x70'
      - series: 'ashlar_health_conditions{cluster="other", instance="b", kind="VolumeNoRedundancy"}'
        values: '1x81'
      - series: 'ashlar_cluster_degraded_volumes{cluster="other", instance="b"}'
        values: '0x81'
    alert_rule_test:
      - { alertname: AshlarVolumesDegraded, eval_time: 70m }
      - alertname: AshlarVolumesDegraded
        eval_time: 73m
        exp_alerts:
          - exp_labels: { cluster: main, severity: ticket }
            exp_annotations:
              summary: '1 volume(s) have been degraded for an hour'
              runbook_url: docs/runbooks/AshlarVolumesDegraded.md

  - name: AshlarResyncStalled (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_volume_resync_remaining_bytes{cluster="main", instance="a", volume="v"}'
        values: '1000-10x50 500x60'
      - series: 'ashlar_volume_resync_remaining_bytes{cluster="main", instance="a", volume="w"}'
        values: '0x110'
    alert_rule_test:
      - { alertname: AshlarResyncStalled, eval_time: 1h }
      - alertname: AshlarResyncStalled
        eval_time: 1h35m
        exp_alerts:
          - exp_labels: { cluster: main, severity: ticket }
            exp_annotations:
              summary: 'Resync of 1 volume(s) has made no progress for 30 minutes'
              runbook_url: docs/runbooks/AshlarResyncStalled.md

  - name: AshlarFailover (info)
    interval: 1m
    input_series:
      - series: 'ashlar_cluster_failovers_total{cluster="main", instance="a"}'
        values: '0x10 10x30'
    alert_rule_test:
      - { alertname: AshlarFailover, eval_time: 10m }
      - alertname: AshlarFailover
        eval_time: 12m
        exp_alerts:
          - exp_labels: { cluster: main, severity: info }
            exp_annotations:
              summary: 'About 10 volume(s) failed over to a new primary'
              runbook_url: docs/runbooks/AshlarFailover.md

  - name: AshlarDataLost
    interval: 1m
    input_series:
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="VolumeDataLost"}'
        values: '0x10 1x10 0x20'
    alert_rule_test:
      - { alertname: AshlarDataLost, eval_time: 35m }
      - { alertname: AshlarDataLost, eval_time: 10m }
      - alertname: AshlarDataLost
        eval_time: 13m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: '1 volume(s) have blocks without an intact replica'
              runbook_url: docs/runbooks/AshlarDataLost.md

  - name: AshlarCorruption (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_volume_blocks_total{cluster="main", instance="a", volume="v", event="corrupted"}'
        values: '0x10 1x30'
    alert_rule_test:
      - { alertname: AshlarCorruption, eval_time: 10m }
      - alertname: AshlarCorruption
        eval_time: 12m
        exp_alerts:
          - exp_labels: { cluster: main, instance: a, severity: ticket }
            exp_annotations:
              summary: 'Corrupt blocks detected in volumes served by a'
              runbook_url: docs/runbooks/AshlarCorruption.md

  - name: AshlarDeviceFailed
    interval: 1m
    input_series:
      - series: 'ashlar_health_condition{cluster="main", instance="a", kind="DeviceMissing", object="device b:/dev/x"}'
        values: '_x11 1x15'
    alert_rule_test:
      - { alertname: AshlarDeviceFailed, eval_time: 15m }
      - alertname: AshlarDeviceFailed
        eval_time: 18m
        exp_alerts:
          - exp_labels: { cluster: main, object: 'device b:/dev/x', severity: ticket }
            exp_annotations:
              summary: 'device b:/dev/x is missing or has failed'
              runbook_url: docs/runbooks/AshlarDeviceFailed.md

  - name: AshlarDeviceErrors (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_device_errors_total{cluster="main", instance="a", device="d", pool="p", operation="read"}'
        values: '0x10 1x30'
    alert_rule_test:
      - { alertname: AshlarDeviceErrors, eval_time: 10m }
      - alertname: AshlarDeviceErrors
        eval_time: 12m
        exp_alerts:
          - exp_labels: { cluster: main, instance: a, device: d, severity: ticket }
            exp_annotations:
              summary: 'Device d on a is returning I/O errors'
              runbook_url: docs/runbooks/AshlarDeviceErrors.md

  - name: AshlarDeviceSlow
    interval: 1m
    input_series:
      - series: 'ashlar_health_condition{cluster="main", instance="a", kind="DeviceSlow", object="device b:/dev/x"}'
        values: '_x11 1x15'
    alert_rule_test:
      - { alertname: AshlarDeviceSlow, eval_time: 15m }
      - alertname: AshlarDeviceSlow
        eval_time: 18m
        exp_alerts:
          - exp_labels: { cluster: main, object: 'device b:/dev/x', severity: ticket }
            exp_annotations:
              summary: 'device b:/dev/x is much slower than its peers'
              runbook_url: docs/runbooks/AshlarDeviceSlow.md

  - name: AshlarPoolFilling (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_device_space_bytes{cluster="main", instance="a", device="d", pool="p", state="free"}'
        values: '100000x60 100000-20x440'
      - series: 'ashlar_device_space_bytes{cluster="main", instance="a", device="d", pool="p", state="used"}'
        values: '1000x60 1000+20x440'
      # This pool has almost a week left.
      - series: 'ashlar_device_space_bytes{cluster="main", instance="b", device="e", pool="q", state="free"}'
        values: '100000x60 100000-10x440'
      - series: 'ashlar_device_space_bytes{cluster="main", instance="b", device="e", pool="q", state="used"}'
        values: '1000x60 1000+10x440'
    alert_rule_test:
      - { alertname: AshlarPoolFilling, eval_time: 59m }
      - alertname: AshlarPoolFilling
        eval_time: 8h
        exp_alerts:
          - exp_labels: { cluster: main, instance: a, pool: p, severity: ticket }
            exp_annotations:
              summary: 'Pool p on a will be full in 3.2 days'
              runbook_url: docs/runbooks/AshlarPoolFilling.md

  - name: a missing device does not trigger AshlarPoolFilling
    interval: 1m
    input_series:
      - series: 'ashlar_device_space_bytes{cluster="main", instance="a", device="d", pool="p", state="free"}'
        values: '1000x300'
      - series: 'ashlar_device_space_bytes{cluster="main", instance="a", device="d", pool="p", state="used"}'
        values: '1000x300'
      - series: 'ashlar_device_space_bytes{cluster="main", instance="a", device="e", pool="p", state="free"}'
        values: '1000x60 _x240'
      - series: 'ashlar_device_space_bytes{cluster="main", instance="a", device="e", pool="p", state="used"}'
        values: '1000x60 _x240'
    alert_rule_test:
      - { alertname: AshlarPoolFilling, eval_time: 4h }

  - name: AshlarPoolFull
    interval: 1m
    input_series:
      - series: 'ashlar_health_condition{cluster="main", instance="a", kind="PoolFull", object="pool b/fast"}'
        values: '_x11 1x11'
    alert_rule_test:
      - { alertname: AshlarPoolFull, eval_time: 11m }
      - alertname: AshlarPoolFull
        eval_time: 14m
        exp_alerts:
          - exp_labels: { cluster: main, object: 'pool b/fast', severity: page }
            exp_annotations:
              summary: 'pool b/fast has almost no unreserved space left'
              runbook_url: docs/runbooks/AshlarPoolFull.md

  - name: AshlarSnapshotLimitNear
    interval: 1m
    input_series:
      - series: 'ashlar_health_condition{cluster="main", instance="a", kind="SnapshotIndexLarge", object="node b"}'
        values: '_x11 1x30'
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="SnapshotIndexLarge", severity="warning"}'
        values: '0x10 1x30'
    alert_rule_test:
      - { alertname: AshlarSnapshotLimitNear, eval_time: 25m }
      - { alertname: AshlarHealthWarning, eval_time: 30m }
      - alertname: AshlarSnapshotLimitNear
        eval_time: 30m
        exp_alerts:
          - exp_labels: { cluster: main, object: 'node b', severity: ticket }
            exp_annotations:
              summary: 'node b is close to a limit for snapshots or clones'
              runbook_url: docs/runbooks/AshlarSnapshotLimitNear.md

  - name: AshlarBackupDamaged
    interval: 1m
    input_series:
      - series: 'ashlar_health_condition{cluster="main", instance="a", kind="BackupDamaged", object="volume db"}'
        values: '_x11 1x30'
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="BackupDamaged", severity="warning"}'
        values: '0x10 1x30'
    alert_rule_test:
      - { alertname: AshlarBackupDamaged, eval_time: 25m }
      - { alertname: AshlarHealthWarning, eval_time: 30m }
      - alertname: AshlarBackupDamaged
        eval_time: 30m
        exp_alerts:
          - exp_labels: { cluster: main, object: 'volume db', severity: ticket }
            exp_annotations:
              summary: 'Backups of volume db are damaged or unverified, or its restore has skipped damage'
              runbook_url: docs/runbooks/AshlarBackupDamaged.md

  - name: AshlarBackupBehind
    interval: 1m
    input_series:
      - series: 'ashlar_health_condition{cluster="main", instance="a", kind="BackupOverdue", object="volume db"}'
        values: '_x11 1x30'
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="BackupOverdue", severity="warning"}'
        values: '0x10 1x30'
    alert_rule_test:
      - { alertname: AshlarBackupBehind, eval_time: 25m }
      - { alertname: AshlarHealthWarning, eval_time: 30m }
      - alertname: AshlarBackupBehind
        eval_time: 30m
        exp_alerts:
          - exp_labels: { cluster: main, object: 'volume db', severity: ticket }
            exp_annotations:
              summary: 'The backups or the restore of volume db are failing or late'
              runbook_url: docs/runbooks/AshlarBackupBehind.md

  - name: AshlarNoLeader
    interval: 1m
    input_series:
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="NoLeader"}'
        values: '0x10 1x11'
    alert_rule_test:
      - { alertname: AshlarNoLeader, eval_time: 11m }
      - alertname: AshlarNoLeader
        eval_time: 14m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: 'The control plane has no leader: no volume can fail over'
              runbook_url: docs/runbooks/AshlarNoLeader.md

  - name: AshlarQuorumAtRisk
    interval: 1m
    input_series:
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="QuorumAtRisk"}'
        values: '0x10 1x15'
    alert_rule_test:
      - { alertname: AshlarQuorumAtRisk, eval_time: 15m }
      - alertname: AshlarQuorumAtRisk
        eval_time: 18m
        exp_alerts:
          - exp_labels: { cluster: main, severity: ticket }
            exp_annotations:
              summary: 'The control plane will lose quorum if one more voter fails'
              runbook_url: docs/runbooks/AshlarQuorumAtRisk.md

  - name: AshlarMemberFailed (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="MemberFailed"}'
        values: '0x10 1x10'
    alert_rule_test:
      - { alertname: AshlarMemberFailed, eval_time: 11m }
      - alertname: AshlarMemberFailed
        eval_time: 13m
        exp_alerts:
          - exp_labels: { cluster: main, instance: a, severity: ticket }
            exp_annotations:
              summary: 'The Raft member on a has failed'
              runbook_url: docs/runbooks/AshlarMemberFailed.md

  - name: AshlarCredentialExpiring
    interval: 1m
    input_series:
      - series: 'ashlar_health_condition{cluster="main", instance="a", kind="CredentialExpiring", object="credential csi"}'
        values: '_x11 1x10'
    alert_rule_test:
      - { alertname: AshlarCredentialExpiring, eval_time: 10m }
      - alertname: AshlarCredentialExpiring
        eval_time: 13m
        exp_alerts:
          - exp_labels: { cluster: main, object: 'credential csi', severity: ticket }
            exp_annotations:
              summary: 'credential csi has expired or expires within 14 days'
              runbook_url: docs/runbooks/AshlarCredentialExpiring.md

  - name: AshlarAvailabilityBudget (page)
    interval: 1m
    input_series:
      - series: 'ashlar_cluster_volumes{cluster="main", instance="a", state="available"}'
        values: '100x60 90x60'
      - series: 'ashlar_cluster_volumes{cluster="main", instance="a", state="unavailable"}'
        values: '0x60 10x60'
    alert_rule_test:
      - { alertname: AshlarAvailabilityBudget, eval_time: 1h }
      - alertname: AshlarAvailabilityBudget
        eval_time: 1h20m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: 'Volume availability is below the 99.9% objective'
              runbook_url: docs/runbooks/AshlarAvailabilityBudget.md
          - exp_labels: { cluster: main, severity: ticket }
            exp_annotations:
              summary: 'Volume availability is below the 99.9% objective'
              runbook_url: docs/runbooks/AshlarAvailabilityBudget.md

  - name: AshlarAvailabilityBudget (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_cluster_volumes{cluster="main", instance="a", state="available"}'
        values: '10000x500'
      - series: 'ashlar_cluster_volumes{cluster="main", instance="a", state="unavailable"}'
        values: '0x60 20x440'
    alert_rule_test:
      - { alertname: AshlarAvailabilityBudget, eval_time: 1h }
      - alertname: AshlarAvailabilityBudget
        eval_time: 7h
        exp_alerts:
          - exp_labels: { cluster: main, severity: ticket }
            exp_annotations:
              summary: 'Volume availability is below the 99.9% objective'
              runbook_url: docs/runbooks/AshlarAvailabilityBudget.md

  - name: AshlarLatencyBudget (page)
    interval: 1m
    input_series:
      - series: 'ashlar_core_latency_seconds_count{cluster="main", instance="a", operation="read"}'
        values: '0+6000x500'
      - series: 'ashlar_core_latency_seconds_bucket{cluster="main", instance="a", operation="read", le="0.008192"}'
        values: '0+6000x60 360000+4000x100'
    alert_rule_test:
      - { alertname: AshlarLatencyBudget, eval_time: 1h }
      - alertname: AshlarLatencyBudget
        eval_time: 1h40m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: 'More than 1% of reads and writes take 8 ms or longer'
              runbook_url: docs/runbooks/AshlarLatencyBudget.md
          - exp_labels: { cluster: main, severity: ticket }
            exp_annotations:
              summary: 'More than 1% of reads and writes take 8 ms or longer'
              runbook_url: docs/runbooks/AshlarLatencyBudget.md

  - name: AshlarLatencyBudget (ticket)
    interval: 1m
    input_series:
      - series: 'ashlar_core_latency_seconds_count{cluster="main", instance="a", operation="read"}'
        values: '0+6000x500'
      - series: 'ashlar_core_latency_seconds_bucket{cluster="main", instance="a", operation="read", le="0.008192"}'
        values: '0+6000x60 360000+5880x440'
    alert_rule_test:
      - { alertname: AshlarLatencyBudget, eval_time: 1h }
      - alertname: AshlarLatencyBudget
        eval_time: 7h
        exp_alerts:
          - exp_labels: { cluster: main, severity: ticket }
            exp_annotations:
              summary: 'More than 1% of reads and writes take 8 ms or longer'
              runbook_url: docs/runbooks/AshlarLatencyBudget.md
