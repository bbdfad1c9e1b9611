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
  - job_name: roost-coordinator
    static_configs:
      - targets: [coordinator:9100]
    relabel_configs: &name-without-port
      - source_labels: [__address__]
        regex: "([^:]+):.*"
        target_label: instance

  - job_name: roost-worker
    static_configs:
      - targets: [worker-1:9101, worker-2:9102, worker-3:9103]
    dns_sd_configs: # workers added by --scale worker=N
      - names: [worker]
        type: A
        port: 9101
        refresh_interval: 5s
    relabel_configs: *name-without-port

  - job_name: roost-gossip
    static_configs:
      - targets: [sidecar-1:9201, sidecar-2:9201, sidecar-3:9201]
    relabel_configs: *name-without-port

  - job_name: prometheus
    static_configs:
      - targets: [127.0.0.1:9090]
