# For an agent on the gateways' network. Gateways that share a port serve metrics on the first free ports from 9180.
global:
  scrape_interval: 5s
  scrape_timeout: 4s

scrape_configs:
  - job_name: roost-gateway
    authorization: {credentials_file: /gateways/metrics.token} # the gateways write it
    static_configs:
      - targets:
          - 127.0.0.1:9180
          - 127.0.0.1:9181
          - 127.0.0.1:9182
          - 127.0.0.1:9183
          - 127.0.0.1:9184
          - 127.0.0.1:9185
          - 127.0.0.1:9186
          - 127.0.0.1:9187
          - 127.0.0.1:9188
          - 127.0.0.1:9189
    relabel_configs:
      - source_labels: [__address__]
        regex: ".*:(.+)"
        target_label: instance
        replacement: gateway-$1

remote_write:
  - url: http://127.0.0.1:9090/api/v1/write
    send_exemplars: true
    queue_config: {batch_send_deadline: 1s}
    write_relabel_configs: # do not report unused ports as down
      - source_labels: [__name__]
        regex: up|scrape_.*
        action: drop
