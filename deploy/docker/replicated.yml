# The overrides that docker-compose.replicated.yml applies to docker-compose.yml.
#
# On one machine this only demonstrates the failover of coordinators and gateways. Surviving a machine failure takes three machines.

x-hardened: &hardened
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:${ROOST_NO_NEW_PRIVILEGES:-true}"]
  tmpfs: ["/tmp:size=64m,mode=1777"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-etcd: &etcd
  <<: *hardened
  image: quay.io/coreos/etcd:v3.5.30
  extends: {file: deploy/docker/choices/roles.yml, service: client}
  networks: [etcd]
  pull_policy: missing
  healthcheck:
    test: [CMD, etcdctl, endpoint, health]
    interval: 2s
    timeout: 30s
    start_period: 120s
    retries: 5
  restart: unless-stopped
  stop_grace_period: 10s
  mem_limit: 256m
  cpus: 0.5
  pids_limit: 64

x-etcd-environment: &etcd-environment
  ETCD_DATA_DIR: /etcd-data
  ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
  ETCD_INITIAL_CLUSTER_TOKEN: roost
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_LOG_LEVEL: warn

x-coordinator: &coordinator
  <<: *hardened
  image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-coordinator:${ROOST_TAG:-0.7.0}
  extends: &member {file: deploy/docker/choices/roles.yml, service: member}
  env_file:
    - deploy/docker/settings/coordinator.env
    - {path: "deploy/docker/settings/${OTEL_EXPORTER_OTLP_ENDPOINT:+proxy}.env", required: false}
  environment: &coordinator-environment
    ROOST_COORDINATOR_ETCD: ${ROOST_COORDINATOR_ETCD:-etcd-1:2379,etcd-2:2379,etcd-3:2379}
    ROOST_COORDINATOR_DATABASE: ${ROOST_DATABASE:-${ROOST_COORDINATOR_DATABASE:-}} # a postgresql:// URL; without one, the API cannot add models or keys
    ROOST_COORDINATOR_MODELS: ${ROOST_COORDINATOR_MODELS:-${ROOST_CATALOGUE:-/etc/roost/models.toml}}
    ROOST_COORDINATOR_STATE_DIR: /var/lib/roost/state
    ROOST_COORDINATOR: &cluster roost://coordinator:9000,coordinator-2:9000,coordinator-3:9000/sidecar-1:7846
    ROOST_PEER_NETWORK: "true"
  networks: [etcd]
  healthcheck: {interval: 30s}
  volumes_from: [coordinator] # the uploads, the folder of models and any catalogue
  depends_on: &etcd-first
    etcd-1: {condition: service_healthy}
    etcd-2: {condition: service_healthy}
    etcd-3: {condition: service_healthy}
  restart: unless-stopped
  stop_grace_period: 10s
  mem_limit: 512m
  cpus: 1.0
  pids_limit: 256

x-worker: &worker
  environment:
    ROOST_COORDINATOR: *cluster
    ROOST_WORKER_FURTHER_COORDINATORS: coordinator-2:9000,coordinator-3:9000

services:
  etcd-1:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-1:2380
    volumes: ["etcd-1:/etcd-data"]

  etcd-2:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-2:2380
    volumes: ["etcd-2:/etcd-data"]

  etcd-3:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-3:2380
    volumes: ["etcd-3:/etcd-data"]

  coordinator:
    environment: *coordinator-environment
    networks: [etcd]
    depends_on: *etcd-first

  coordinator-2:
    <<: *coordinator
    ports: ["127.0.0.1:${ROOST_COORDINATOR_2_PORT:-9001}:9000"]

  coordinator-3:
    <<: *coordinator
    ports: ["127.0.0.1:${ROOST_COORDINATOR_3_PORT:-9002}:9000"]

  worker-1: *worker
  worker-2: *worker
  worker-3: *worker
  worker: *worker

  # Two gateways share the ports of this container's network namespace, so clients keep their address when either fails.
  gateway-pod:
    <<: *hardened
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-gateway:${ROOST_TAG:-0.7.0}
    extends: *member
    entrypoint: [sleep, infinity]
    init: true
    hostname: gateway
    networks: {default: &names {aliases: [gateway]}, cluster: *names}
    ports:
      - ${ROOST_LISTEN:-127.0.0.1}:${ROOST_HTTP_PORT:-8080}:${ROOST_HTTP_PORT:-8080}
      - ${ROOST_LISTEN:-127.0.0.1}:${ROOST_GRPC_PORT:-9080}:9080
      - 127.0.0.1:${ROOST_GATEWAY_CONSOLE_PORT:-9180}:9180
      - 127.0.0.1:${ROOST_GATEWAY_2_CONSOLE_PORT:-9181}:9181
    healthcheck: {test: [CMD, "true"], interval: 15s} # `up --wait` checks every service
    restart: unless-stopped
    mem_limit: 16m
    cpus: 0.1
    pids_limit: 16

  gateway:
    network_mode: service:gateway-pod
    hostname: !reset null
    networks: !reset null
    ports: !reset []
    deploy: {replicas: 2}
    environment:
      ROOST_COORDINATOR: *cluster
      ROOST_GATEWAY_CLUSTER: *cluster
      ROOST_GATEWAY_SHARE_PORTS: "true"

  ready:
    environment: {ROOST_COORDINATOR: *cluster, HAS_DATABASE: "${ROOST_DATABASE:+true}${ROOST_COORDINATOR_DATABASE:+true}"}

  prometheus:
    command:
      - --config.file=/etc/prometheus/prometheus.replicated.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
      - --storage.tsdb.retention.size=1GB
      - --query.lookback-delta=1m
      - --enable-feature=exemplar-storage
      - --log.level=warn
      - --web.cors.origin=none
      - --web.listen-address=prometheus-private:9090
      - --web.external-url=http://127.0.0.1:${ROOST_PROMETHEUS_PORT:-9090}

networks:
  etcd: # etcd has no authentication. Without an address of its own on this bridge, the host cannot reach it.
    internal: true
    driver_opts: {com.docker.network.bridge.inhibit_ipv4: "true"}

volumes:
  etcd-1:
  etcd-2:
  etcd-3:
