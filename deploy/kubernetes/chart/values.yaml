# Default values for `helm install roost deploy/kubernetes/chart`. See docs/deploy/kubernetes.md.
# values.schema.json rejects wrong types. Unknown keys are ignored, with a warning in the notes that Helm prints.

images:
  registry: "" # with a trailing slash, such as registry.example.com/team/
  tag: local
  pullPolicy: IfNotPresent
  pullSecrets: [] # names of Secrets with registry credentials

# The model catalogue (models.toml) for all processes, beside the models in the database; see docs/models/add.md. A change restarts no pod,
# unless coordinator.enabled is false.
models: |
  [models.qwen-small]
  source = "hf:Qwen/Qwen2.5-0.5B-Instruct-GGUF/qwen2.5-0.5b-instruct-q4_k_m.gguf"
  size = "491MB"
  limits = { context_tokens = 8192, max_tokens = 2048, parallel = 4 }

# Per-tenant limits and weights, as TOML, for coordinators, gateways and workers; see docs/operate/keys.md. A change needs no restart.
tenants: ""

coordinator:
  enabled: true # if false, the sidecars schedule requests
  replicas: 1 # several replicas elect a leader through a Lease; without a leader, the sidecars schedule requests
  storage: 20Gi # a single coordinator's volume, of workers.storageClass, for its SQLite database and uploads; empty for none. To grow it, edit the claim
  databaseSecret: "" # Secret whose key `url` is a postgresql:// URL; without it, several replicas have no database (docs/operate/database.md)
  databaseSecretKey: url # such as uri for CloudNativePG
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 512Mi}
  env: [] # as in a container; a variable replaces the chart's own of the same name. docs/reference/configuration.md lists Roost's variables
  envFrom: []

# coordinator, workers and gateway also take these, as in a pod: podLabels, podAnnotations, nodeSelector, tolerations, affinity,
# topologySpreadConstraints, priorityClassName, serviceAccountName, volumes and volumeMounts.

workers:
  image: "" # full name of another worker image, such as one that contains the servers of `command` and `preset` models
  count: 3 # with autoscaling, the fewest
  autoscaling: # needs KEDA, and a Prometheus that scrapes the coordinator and adds the label `namespace`, as podMonitors do
    maxCount: 0 # if above count, scale up to this many
    prometheus: http://prometheus-operated.monitoring:9090
  slots: 0 # the most concurrent requests per worker; 0 for as many as its loaded models batch
  threads: "" # per model; empty for limits.cpu or else requests.cpu; 0 for limits.cpu or, without one, all the node's physical cores
  memory: "" # total memory for models, GPUs included, such as "6GB"; empty for 60% of the container's limit plus the GPUs
  resources:
    requests: {cpu: "2", memory: 4Gi}
    limits: {memory: 4Gi} # for a GPU, add `nvidia.com/gpu: 1` and build the worker image with GPU=cuda (docs/models/gpus.md)
  storage: 50Gi # per worker, for downloaded model files; after a change of the size or class, `helm upgrade` prints the steps that apply it
  storageClass: "" # empty: the cluster's default
  runtimeClassName: "" # such as nvidia
  nodeSelector: {}
  tolerations: []
  drainSeconds: "" # on shutdown, streams move to other workers after 30 s, and those that cannot get 1,200 s; a number replaces both
  env: [] # such as [{name: HF_TOKEN, valueFrom: {secretKeyRef: {name: hub, key: token}}}]
  envFrom: [] # such as [{secretRef: {name: provider-keys}}], for the variables that models name in `api_key_env`
  tmpSize: 256Mi # size limit of /tmp; model servers can write only there, to /dev/shm and to HOME (the model volume)
  sharedMemory: "" # size of /dev/shm, such as 4Gi for tensor parallelism; counts against the memory limit
  volumes: [] # more pod volumes, such as a shared claim with model files
  volumeMounts: [] # where the worker mounts them

# More pools of workers, by name. Each has the keys of `workers`, and takes those that it lacks from there, except count (1) and autoscaling.
# Such as: {h100: {count: 2, image: "roost-worker:vllm", nodeSelector: {gpu: h100}, resources: {limits: {memory: 64Gi, nvidia.com/gpu: 4}}}}
pools: {}

sidecars:
  resources:
    requests: {cpu: 100m, memory: 96Mi}
    limits: {memory: 256Mi} # the readiness probe runs in the container too
  env: []
  envFrom: []

gateway:
  replicas: 2
  mostReplicas: 2 # if above replicas, autoscale up to this many at a 70% CPU target
  service: ClusterIP # or LoadBalancer, or NodePort
  serviceAnnotations: {}
  preStopSeconds: 5 # delay before a terminating gateway starts to drain, while load balancers remove it; 0 for no delay
  drainSeconds: 1200 # time for requests to finish on shutdown; the pod ends as soon as they have
  storage: 1Gi # per gateway, of workers.storageClass, for the usage records that wait for the database
  requireKeys: true # reject clients without a key from `roost api-keys`, a token or a certificate; false lets in everybody who reaches the gateway
  tokens: "" # Secret with the clients' tokens, whose key `tokens` is a file written by `roost token`; the gateway then serves TLS
  metricsTokenSecret: "" # Secret whose key `token` reads the metrics of every pod; empty for metrics.token of the credentials Secret
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 4Gi} # half is for requests: over 1,000 of 100,000 tokens
  env: []
  envFrom: []

ingress: # for the gateway; end TLS there. With tls.enabled or gateway.tokens, the Ingress reaches the gateway over TLS too
  hosts: [] # DNS names; empty for no Ingress. The gateway's certificate includes them
  grpcHosts: [] # other DNS names, for the gRPC API
  parentRefs: [] # Gateways of the Gateway API, such as [{name: public}], for an HTTPRoute and a GRPCRoute instead of Ingresses; for a gateway with TLS, add a BackendTLSPolicy
  className: "" # empty: the cluster's default
  tlsSecret: "" # Secret with the Ingress controller's certificate for the hosts
  annotations: {} # raise your controller's read timeout and body size limit here, and turn off its response buffering

# Secret with the keys authority.pem, authority.key, gossip.keys and metrics.token. If empty, the chart makes RELEASE-credentials and keeps it
# over upgrades. Argo CD and `helm template` cannot keep it, so name your own there.
credentialsSecret: ""

tls: # Roost's pods always use mutual TLS with roles among themselves (docs/operate/security.md)
  enabled: false # take their certificates from cert-manager's CSI driver, and serve the API and metrics over TLS too; without gateway.tokens, gRPC clients need a certificate from the same issuer
  issuer: {name: roost, kind: Issuer, group: cert-manager.io}
  trustDomain: roost
  gatewayNames: [] # more DNS names for the gateway's certificate, such as that of its LoadBalancer

networkPolicy: true # beside the credentials: other pods can reach only the gateways and the metrics ports
podMonitors: false # for the Prometheus operator, with the metrics token
prometheusRules: false # the recording rules and alerts, for the Prometheus operator
grafanaDashboards: false # a ConfigMap with the label grafana_dashboard, which Grafana's sidecar loads
monitoringLabels: {} # for those 3 kinds of objects, such as {release: kube-prometheus-stack}
podSecurityContext: {} # replaces user, group and fsGroup 10001; on OpenShift, {runAsNonRoot: true}
clusterDomain: cluster.local
dnsCacheSeconds: 30 # how long your cluster's DNS caches a pod's address; rollouts of workers and coordinators wait this long after each pod
