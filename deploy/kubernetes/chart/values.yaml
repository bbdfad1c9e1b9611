# What `helm install roost deploy/kubernetes/chart` makes where nothing else is said. docs/kubernetes.md says how to use it.

images:
  registry: "" # with a slash at its end: registry.example.com/team/
  tag: local
  pullPolicy: IfNotPresent

# The catalogue (models.toml) of every process: docs/engines.md has its keys. A change of it restarts the workers one after the other.
models: |
  [models.qwen-small]
  source = "hf:Qwen/Qwen2.5-0.5B-Instruct-GGUF/qwen2.5-0.5b-instruct-q4_k_m.gguf"
  size = "491MB"
  limits = { context_tokens = 8192, max_tokens = 2048, parallel = 4 }

coordinator:
  enabled: true # without it, the sidecars decide
  replicas: 1 # while it is away, the sidecars decide; of several, which agree through a Lease, one decides
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 512Mi}

workers:
  count: 3
  slots: 4
  threads: 2 # of each llama.cpp model
  memory: "" # for models, like "6GB"; empty: 60 % of the container's limit
  resources:
    requests: {cpu: "2", memory: 4Gi}
    limits: {memory: 4Gi} # `nvidia.com/gpu: 1` where there is one, and an image whose llama.cpp was built for it (docs/engines.md)
  storage: 50Gi # of each worker, for model files that were fetched
  storageClass: "" # empty: the cluster's default
  nodeSelector: {}
  tolerations: []
  drainSeconds: 30 # for requests that run when a worker is stopped; then they go on elsewhere

sidecars:
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 128Mi}

gateway:
  replicas: 2
  mostReplicas: 2 # more: as many as 70 % of their processors ask for
  service: ClusterIP # or LoadBalancer
  tokens: "" # a Secret whose key `tokens` is a file that `roost token` wrote: the clients' API keys; `prometheus` is the token that podMonitors show
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 512Mi}

tls:
  enabled: false # certificates for every process by cert-manager and its CSI driver, roles and all (docs/security.md); without gateway.tokens, clients need a certificate from the same issuer
  issuer: {name: roost, kind: Issuer, group: cert-manager.io}
  trustDomain: roost

networkPolicy: true # only Roost's own pods reach coordinator, workers and sidecars; metrics are open to the cluster
podMonitors: false # for the Prometheus operator; with tls they show a certificate
clusterDomain: cluster.local
