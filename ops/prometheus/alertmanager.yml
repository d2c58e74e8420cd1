# Example Alertmanager configuration. One node failure causes one page.
route:
  receiver: tickets
  group_by: [cluster]
  group_wait: 30s
  routes:
    - receiver: discard
      matchers: [severity = info]
    - receiver: pager
      matchers: [severity = page]

# Suppress alerts that are consequences of another alert.
inhibit_rules:
  - source_matchers: [alertname = AshlarNodeDown]
    target_matchers:
      - >-
        alertname =~ "Ashlar(NoMetrics|NoRedundancy|VolumesDegraded|QuorumAtRisk|Failover)"
    equal: [cluster]
  - source_matchers: [alertname = AshlarNodeDown]
    target_matchers: [kind = ReconcileFailing]
    equal: [cluster]
  - source_matchers: [alertname = AshlarClusterUnreachable]
    target_matchers: [alertname = AshlarNoMetrics]
    equal: [cluster]
  - source_matchers: [alertname = AshlarVolumesUnavailable]
    target_matchers: [alertname = AshlarAvailabilityBudget]
    equal: [cluster]
  - source_matchers: [severity = page]
    target_matchers: [severity = ticket]
    equal: [cluster, alertname]

# Add your paging and ticketing integrations here.
receivers:
  - name: discard
  - name: pager
  - name: tickets
