apiVersion: 1

datasources:
  - name: Prometheus
    uid: roost-prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    editable: false
    jsonData:
      timeInterval: 10s # the scrape interval; Grafana derives $__rate_interval from it
      httpMethod: POST
