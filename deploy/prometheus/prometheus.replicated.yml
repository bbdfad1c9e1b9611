global:
  scrape_interval: 10s # with every core in use, each scrape stalls a model
  scrape_timeout: 9s
  evaluation_interval: 10s
  external_labels: {grafana_url: "${GRAFANA_URL}"} # for the links in alerts

rule_files:
  - rules/*.rules.yml

alerting: # used only with the `alert` profile
  alert_relabel_configs: [{regex: grafana_url, action: labeldrop}]
  alertmanagers:
    - dns_sd_configs: # unlike a fixed target, this logs no error without it
        - {names: [alertmanager-private], type: A, port: 9093, refresh_interval: 10s}

scrape_configs:
  - job_name: roost-coordinator
    static_configs:
      - targets: [coordinator:9100, coordinator-2:9100, coordinator-3:9100]
    relabel_configs: &name-without-port
      - source_labels: [__address__]
        regex: "([^:]+):.*"
        target_label: instance

  - job_name: roost-worker
    file_sd_configs: &workers
      - files: [/etc/workers.yml] # one of deploy/docker/workers
    dns_sd_configs: # workers added by --scale worker=N
      - names: [worker]
        type: A
        port: 9101
        refresh_interval: 10s
    relabel_configs: *name-without-port

  - job_name: roost-gossip
    file_sd_configs: *workers
    relabel_configs: # each of those workers has a sidecar
      - {source_labels: [__address__], regex: "worker-(.+):.*", target_label: instance, replacement: sidecar-$1}
      - {source_labels: [instance], target_label: __address__, replacement: "$1:9201"}

  - job_name: roost-gateway
    authorization: {credentials_file: /scraping/metrics.token} # needed when keys are required
    static_configs:
      - targets: [gateway:9180, gateway:9181]
    relabel_configs:
      - source_labels: [__address__]
        regex: ".*:(.+)"
        target_label: instance
        replacement: gateway-$1

  - job_name: prometheus
    static_configs:
      - targets: [prometheus-private:9090]
