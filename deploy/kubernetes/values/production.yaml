# TLS from cert-manager, PostgreSQL, autoscaled gateways, and monitoring for the Prometheus operator. docs/deploy/kubernetes.md has the steps.
coordinator: {replicas: 3, databaseSecret: roost-database}
workers:
  count: 8
  resources: {requests: {cpu: "8", memory: 32Gi}, limits: {memory: 32Gi}}
  storage: 200Gi
gateway: {replicas: 3, mostReplicas: 12, service: LoadBalancer, tokens: roost-tokens}
tls: {enabled: true}
podMonitors: true
prometheusRules: true
grafanaDashboards: true
