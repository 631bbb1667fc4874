# Scrapes coordinators, directly or through a collector, and evaluates alerts.yaml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  # One job per ledger, listing all its nodes. Set AMENDS_PROMETHEUS_PORT=9464; the endpoint listens on AMENDS_HOST.
  - job_name: amends
    static_configs:
      - targets: ["localhost:9464"]

  # If coordinators export to a collector (collector.yaml), scrape the collector instead and keep its `job` and
  # `instance` labels.
  # - job_name: collector
  #   honor_labels: true
  #   static_configs:
  #     - targets: ["collector:8889"]
