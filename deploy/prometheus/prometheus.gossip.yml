# For a cluster without a coordinator. Each sidecar shares its worker's network namespace and hostname.
global:
  scrape_interval: 5s
  scrape_timeout: 4s
  evaluation_interval: 5s

rule_files:
  - rules/*.rules.yml

alerting: # used only with the `alert` profile
  alertmanagers:
    - static_configs:
        - targets: [alertmanager:9093]

scrape_configs:
  - job_name: roost-gossip
    static_configs:
      - targets: [worker-1:9201, worker-2:9201, worker-3:9201]
    relabel_configs:
      - source_labels: [__address__]
        regex: "worker-([^:]+):.*"
        target_label: instance
        replacement: sidecar-$1

  - job_name: roost-worker
    static_configs:
      - targets: [worker-1:9101, worker-2:9102, worker-3:9103]
    relabel_configs:
      - source_labels: [__address__]
        regex: "([^:]+):.*"
        target_label: instance

  - job_name: prometheus
    static_configs:
      - targets: [127.0.0.1:9090]
