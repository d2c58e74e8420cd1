# Checks that each alert fires when expected and not earlier. Run with `promtool test rules ashlar.test.yml`.
rule_files: [ashlar.rules.yml, ashlar.alerts.yml]
evaluation_interval: 1m
group_eval_order: [ashlar, ashlar-incidents, ashlar-nodes, ashlar-volumes, ashlar-devices, ashlar-budgets]
tests:
  - name: a dead node with degraded volumes and a quorum at risk gives one alert
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x90'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x90'
      - series: 'up{job="ashlar", cluster="main", instance="c"}'
        values: '1x9 0x80'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="desired"}'
        values: '2x90'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="in_sync"}'
        values: '2x9 1x80'
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="QuorumAtRisk"}'
        values: '0x9 1x80'
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="VolumeDegraded"}'
        values: '0x9 1x80'
      - series: 'ashlar_cluster_failovers_total{cluster="main", instance="a"}'
        values: '0x9 1x80'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="NodeDown", severity="warning",
          summary="node c is down"}
        values: '_x10 1x80'
      - series: >-
          ashlar_incident{cluster="main", instance="b", id="4", kind="NodeDown", severity="warning",
          summary="node c is down"}
        values: '_x10 1x80'
    promql_expr_test:
      - expr: &firing count by (alertname, id, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
      - expr: *firing
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
    alert_rule_test:
      - alertname: AshlarIncident
        eval_time: 11m
        exp_alerts:
          - exp_labels: { cluster: main, id: '4', severity: page }
            exp_annotations:
              summary: >-
                [warning] node c is down (incident 4, NodeDown);
                1 volume(s) in the cluster have only one in-sync replica
              runbook_url: docs/runbooks/AshlarIncident.md

  - name: planned maintenance gives no alert, and does not make another incident page
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x90'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x90'
      - series: 'up{job="ashlar", cluster="main", instance="c"}'
        values: '1x9 0x80'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="desired"}'
        values: '2x90'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="in_sync"}'
        values: '2x9 1x80'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="NodeDown", severity="planned",
          summary="node c is down"}
        values: '_x10 1x80'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="5", kind="PoolNearFull", severity="warning",
          summary="pool a/fast is nearly full"}
        values: '_x70 1x20'
    promql_expr_test:
      - { expr: *firing, eval_time: 30m }
      - { expr: *firing, eval_time: 69m }
      - expr: *firing
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="5", severity="ticket"}', value: 1 }

  - name: a loss of the quorum gives one alert, even if the nodes number it differently
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x9 0x80'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x90'
      - series: 'up{job="ashlar", cluster="main", instance="c"}'
        values: '1x9 0x80'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="desired"}'
        values: '2x90'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="in_sync"}'
        values: '2x9 1x80'
      - series: 'ashlar_cluster_volumes{cluster="main", instance="a", state="unavailable"}'
        values: '0x9 1x80'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="NoLeader", severity="critical",
          summary="the control plane has no quorum"}
        values: '_x10 1x80'
      - series: >-
          ashlar_incident{cluster="main", instance="b", id="5", kind="NoLeader", severity="critical",
          summary="the control plane has no leader"}
        values: '_x10 1x80'
    promql_expr_test:
      - { expr: *firing, eval_time: 10m }
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="AshlarNoLeader", severity="page"}', value: 1 }
      - expr: *firing
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="AshlarNoLeader", severity="page"}', value: 1 }
    alert_rule_test:
      - alertname: AshlarNoLeader
        eval_time: 11m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: '[critical] the control plane has no quorum (incident 4)'
              runbook_url: docs/runbooks/AshlarNoLeader.md

  - name: the view of an isolated node counts only once there is no leader
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x9 0x10'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x20'
      - series: >-
          ashlar_incident{cluster="main", instance="b", id="4", kind="NoLeader", severity="critical",
          summary="the control plane has no leader"}
        values: '1x20'
    promql_expr_test:
      - { expr: *firing, eval_time: 10m }
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="AshlarNoLeader", severity="page"}', value: 1 }

  - name: a new leader, summary or kind does not restart the wait for a ticket
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x4 0x20'
      - series: 'ashlar_control_leader{cluster="main", instance="b"}'
        values: '0x5 1x20'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x25'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="NetworkSlow", severity="warning",
          summary="node c has slow or lossy links"}
        values: '1x4 stale'
      - series: >-
          ashlar_incident{cluster="main", instance="b", id="5", kind="NoLeader", severity="critical",
          summary="the control plane has no leader"}
        values: '_x5 1 stale'
      - series: >-
          ashlar_incident{cluster="main", instance="b", id="4", kind="NetworkPathDown", severity="warning",
          summary="node c has lost a network link"}
        values: '_x6 1x20'
    promql_expr_test:
      - { expr: *firing, eval_time: 6m }
      - { expr: *firing, eval_time: 14m }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="ticket"}', value: 1 }
    alert_rule_test:
      - alertname: AshlarIncident
        eval_time: 15m
        exp_alerts:
          - exp_labels: { cluster: main, id: '4', severity: ticket }
            exp_annotations:
              summary: '[warning] node c has lost a network link (incident 4, NetworkPathDown)'
              runbook_url: docs/runbooks/AshlarIncident.md

  - name: a page outlasts a gap and a change of severity, and a short recovery gets no ticket
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x90'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x90'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="NodeDown", severity="warning",
          summary="node c is down"}
        values: '1x4 stale 1x3 stale'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="NodeDown", severity="critical",
          summary="node c is down"}
        values: '_x10 1x9 stale'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="VolumeResyncing", severity="warning",
          summary="volumes are still recovering from the fault or absence of node c"}
        values: '_x20 1x70'
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
      - { expr: *firing, eval_time: 21m }
      - { expr: *firing, eval_time: 40m }

  - name: a resync gets a ticket after an hour
    interval: 1m
    input_series:
      - series: 'ashlar_incident{cluster="main", instance="a", id="4", kind="VolumeResyncing", severity="warning"}'
        values: '1x60'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x60'
    promql_expr_test:
      - { expr: *firing, eval_time: 59m }
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="ticket"}', value: 1 }

  - name: a critical incident of any kind pages, and other incidents keep their tickets
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x30'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x30'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="ScrubOverdue", severity="warning",
          summary="node b has ScrubOverdue"}
        values: '1x30'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="5", kind="VolumeDataLost", severity="critical",
          summary="volume db is missing data"}
        values: '_x20 1x10'
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="ticket"}', value: 1 }
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="ticket"}', value: 1 }
          - { labels: '{alertname="AshlarIncident", id="5", severity="page"}', value: 1 }

  - name: a failed device pages once a volume has had one replica for 10 minutes
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x90'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x90'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="desired"}'
        values: '2x90'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="in_sync"}'
        values: '2x19 1x70'
      - series: 'ashlar_device_errors_total{cluster="main", instance="b", device="d"}'
        values: '0 1x90'
      - series: 'ashlar_device_failed{cluster="main", instance="b", device="d"}'
        values: '0 1x90'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="3", kind="NodeCordoned", severity="planned",
          summary="node c is out of service"}
        values: '1x90'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="DeviceMissing", severity="warning",
          summary="device b:/dev/x has failed or is missing"}
        values: '1x90'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="5", kind="BackupOverdue", severity="warning",
          summary="volume db has BackupOverdue"}
        values: '_x40 1x50'
    promql_expr_test:
      - { expr: *firing, eval_time: 14m }
      - expr: *firing
        eval_time: 29m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="ticket"}', value: 1 }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
          - { labels: '{alertname="AshlarIncident", id="5", severity="ticket"}', value: 1 }

  - name: a lack of redundancy pages whatever its cause, but not during a resync
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x90'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x90'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="desired"}'
        values: '2x90'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="in_sync"}'
        values: '1x90'
      - series: 'ashlar_volume_health{cluster="main", instance="a", volume="v", health="resyncing"}'
        values: '1x19 stale'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="3", kind="NodeCordoned", severity="planned",
          summary="node b is out of service"}
        values: '1x90'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="StateDiskDegraded", severity="warning",
          summary="node c has a slow or full system disk"}
        values: '1x90'
    promql_expr_test:
      - expr: *firing
        eval_time: 29m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="ticket"}', value: 1 }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }

  - name: a dead node and a failed device page once for the lack of redundancy
    interval: 1m
    input_series:
      - series: 'ashlar_control_leader{cluster="main", instance="a"}'
        values: '1x30'
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="desired"}'
        values: '2x90'
      - series: 'ashlar_volume_replicas{cluster="main", instance="a", volume="v", state="in_sync"}'
        values: '1x30'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="4", kind="NodeDown", severity="warning",
          summary="node c is down"}
        values: '1x30'
      - series: >-
          ashlar_incident{cluster="main", instance="a", id="5", kind="DeviceMissing", severity="warning",
          summary="device b:/dev/x has failed or is missing"}
        values: '1x30'
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
          - { labels: '{alertname="AshlarIncident", id="5", severity="ticket"}', value: 1 }

  - name: a failed member has an alert of its own only while no other node reports it
    interval: 1m
    input_series:
      - series: 'up{job="ashlar", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'ashlar_health_conditions{cluster="main", instance="a", kind="MemberFailed"}'
        values: '0x9 1x20'
      - series: 'ashlar_control_leader{cluster="main", instance="b"}'
        values: '_x20 1x10'
      - series: >-
          ashlar_incident{cluster="main", instance="b", id="4", kind="NodeDown", severity="warning",
          summary="node a is down"}
        values: '_x20 1x10'
    promql_expr_test:
      - { expr: *firing, eval_time: 10m }
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - { labels: '{alertname="AshlarIncident", id="4", severity="page"}', value: 1 }
    alert_rule_test:
      - alertname: AshlarMemberFailed
        eval_time: 11m
        exp_alerts:
          - exp_labels: { cluster: main, severity: page }
            exp_annotations:
              summary: 'The Raft member has failed on 1 node(s), and no other node reports on the cluster'
              runbook_url: docs/runbooks/AshlarMemberFailed.md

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
