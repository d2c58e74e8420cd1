# Example Prometheus configuration for one Ashlar cluster.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [ashlar.rules.yml, ashlar.alerts.yml]

scrape_configs:
  - job_name: ashlar
    static_configs:
      # The `[metrics] listen` address of each node. Rules and dashboards group by the `cluster` label.
      - targets: ['192.0.2.1:9420', '192.0.2.2:9420', '192.0.2.3:9420']
        labels: { cluster: main }

alerting:
  alertmanagers:
    - static_configs:
        - targets: ['127.0.0.1:9093']
