# Sets every optional value of the chart that needs no custom resource definition.
images: {registry: registry.example.com/team/, tag: "1", pullPolicy: Always, pullSecrets: [registry]}
tenants: |
  [research]
  weight = 3
coordinator:
  replicas: 2
  storage: 1Gi
  databaseSecret: roost-database
  databaseSecretKey: uri
  podLabels: {team: ml}
  tolerations: [{key: system, operator: Exists}]
  volumes: [{name: ca, secret: {secretName: database-ca}}]
  volumeMounts: [{name: ca, mountPath: /database-ca}]
  env: [{name: ROOST_COORDINATOR_LOG_FORMAT, value: console}]
  envFrom: [{configMapRef: {name: telemetry}}]
workers:
  image: registry.example.com/servers@sha256:0000000000000000000000000000000000000000000000000000000000000000
  count: 2
  memory: 6GB
  storageClass: fast
  runtimeClassName: nvidia
  nodeSelector: {pool: gpu}
  env:
    - {name: HF_TOKEN, valueFrom: {secretKeyRef: {name: hub, key: token}}}
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: ROOST_WORKER_SLOTS, value: "16"}
  envFrom: [{secretRef: {name: provider-keys}}]
  tmpSize: 1Gi
  sharedMemory: 1Gi
  volumes: [{name: shared, persistentVolumeClaim: {claimName: shared}}]
  volumeMounts: [{name: shared, mountPath: /shared, readOnly: true}]
pools:
  large:
    count: 1
    podAnnotations: {example.com/cost: high}
    resources: {requests: {cpu: 7500m}, limits: {memory: 64Gi, nvidia.com/gpu: 4}}
sidecars:
  env: [{name: SITE, value: "east-$(POD_NAME)"}]
gateway:
  requireKeys: true
  service: LoadBalancer
  serviceAnnotations: {example.com/internal: "true"}
  preStopSeconds: 20
  nodeSelector: {pool: system}
  drainSeconds: 3600
  tokens: roost-tokens
  env: [{name: ROOST_GATEWAY_ORIGINS, value: "https://chat.example.com"}]
ingress:
  hosts: [llm.example.com, "*.llm.example.com"]
  grpcHosts: [rpc.example.com]
  className: nginx
  tlsSecret: llm-tls
  annotations: {nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"}
dnsCacheSeconds: 5
grafanaDashboards: true
tls: {enabled: true, gatewayNames: [grpc.example.com]}
