# Example Alertmanager configuration.
route:
  receiver: tickets
  group_by: [cluster]
  group_wait: 30s
  routes:
    - receiver: pager
      matchers: [severity = page]

# Suppress alerts that are consequences of another alert.
inhibit_rules:
  - source_matchers: [alertname = AshlarClusterUnreachable]
    target_matchers: [alertname = AshlarNoMetrics]
    equal: [cluster]
  - source_matchers: [severity = page]
    target_matchers: [severity = ticket]
    equal: [cluster, alertname, id]

# Add your paging and ticketing integrations here.
receivers:
  - name: pager
  - name: tickets
