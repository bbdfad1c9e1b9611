# Mutual TLS with roles, tokens for clients, autoscaled gateways, and PodMonitors for the Prometheus operator.
# Requires cert-manager with its CSI driver, an Issuer named roost, and a Secret with the tokens file and Prometheus's token:
#     roost token client prometheus --file tokens > prometheus
#     kubectl create secret generic roost-tokens --from-file=tokens --from-file=prometheus
coordinator: {replicas: 3}
workers:
  count: 8
  resources: {requests: {cpu: "8", memory: 32Gi}, limits: {memory: 32Gi}}
  storage: 200Gi
gateway: {replicas: 3, mostReplicas: 12, service: LoadBalancer, tokens: roost-tokens}
tls: {enabled: true}
podMonitors: true
