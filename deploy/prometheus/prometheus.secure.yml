# Like prometheus.yml, with a client certificate, for docker-compose.secure.yml.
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
    scheme: https
    tls_config: &shown {ca_file: /certs/authority.pem, cert_file: /certs/own.pem, key_file: /certs/own.key}
    static_configs:
      - targets: [coordinator:9100]
    relabel_configs: &name-without-port
      - source_labels: [__address__]
        regex: "([^:]+):.*"
        target_label: instance

  - job_name: roost-worker
    scheme: https
    tls_config: *shown
    static_configs:
      - targets: [worker-1:9101, worker-2:9102, worker-3:9103]
    relabel_configs: *name-without-port

  - job_name: roost-gossip
    scheme: https
    tls_config: *shown
    static_configs:
      - targets: [sidecar-1:9201, sidecar-2:9201, sidecar-3:9201]
    relabel_configs: *name-without-port

  - job_name: prometheus
    static_configs:
      - targets: [127.0.0.1:9090]
