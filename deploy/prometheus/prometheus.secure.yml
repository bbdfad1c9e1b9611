# Like prometheus.yml, with a client certificate, for docker-compose.secure.yml.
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
    file_sd_configs: &workers
      - files: [/etc/workers.yml] # one of deploy/docker/workers
    relabel_configs: *name-without-port

  - job_name: roost-gossip
    scheme: https
    tls_config: *shown
    file_sd_configs: *workers
    relabel_configs: # each of those workers has a sidecar
      - {source_labels: [__address__], regex: "worker-(.+):.*", target_label: instance, replacement: sidecar-$1}
      - {source_labels: [instance], target_label: __address__, replacement: "$1:9201"}

  - job_name: roost-gateway
    scheme: https
    tls_config: {ca_file: /certs/authority.pem}
    authorization: {credentials_file: /certs/token} # gateways authenticate callers by token
    static_configs:
      - targets: [gateway:9180]
    relabel_configs:
      - source_labels: [__address__]
        regex: ".*:(.+)"
        target_label: instance
        replacement: gateway-$1

  - job_name: joined-workers # see docker-compose.init.yml
    scheme: https
    tls_config: *shown
    file_sd_configs: &joined
      - files: [/scraping/joined.json]
    relabel_configs:
      - {source_labels: [__metrics_path__], regex: /metrics, action: keep}
      - {target_label: job, replacement: roost-worker}

  - job_name: joined-workers-behind-nat # through the gateway
    scheme: https
    tls_config: {ca_file: /certs/authority.pem}
    authorization: {credentials_file: /certs/token}
    file_sd_configs: *joined
    relabel_configs:
      - {source_labels: [__metrics_path__], regex: /metrics, action: drop}
      - {target_label: via, replacement: gateway}
      - {target_label: job, replacement: roost-worker}

  - job_name: prometheus
    static_configs:
      - targets: [prometheus-private:9090]
