# The overrides that docker-compose.gossip.yml applies to docker-compose.yml.
#
# A worker and its sidecar share a network namespace, owned by a third container, pod-N. If either of the two owned it, restarting that
# one would disconnect the other.

x-hardened: &hardened
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:${ROOST_NO_NEW_PRIVILEGES:-true}"]
  tmpfs: ["/tmp:size=64m,mode=1777"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-pod: &pod
  <<: *hardened
  image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-gossip:${ROOST_TAG:-0.7.0}
  extends: {file: deploy/docker/choices/roles.yml, service: member}
  entrypoint: [sleep, infinity]
  init: true
  healthcheck: {test: [CMD, "true"], interval: 15s} # `up --wait` checks every service
  restart: unless-stopped
  stop_grace_period: 5s
  mem_limit: 16m
  cpus: 0.1
  pids_limit: 8

x-cli: &cli
  ROOST_COORDINATOR: roost:///sidecar-1:7846,sidecar-${ROOST_WORKERS:-3}:7846

x-worker-environment: &worker-environment
  <<: *cli
  ROOST_WORKER_COORDINATOR_HOST: ""
  ROOST_WORKER_SIDECAR: 127.0.0.1:7846

services:
  coordinator:
    profiles: [central] # disabled in this cluster

  worker:
    profiles: [central] # disabled, because it has no sidecar

  pod-1:
    <<: *pod
    ports: ["127.0.0.1:${ROOST_WORKER_1_PORT:-8001}:8001", "127.0.0.1:${ROOST_SIDECAR_1_PORT:-7846}:7846"]
    networks: {default: &names-1 {aliases: [worker-1, sidecar-1]}, cluster: *names-1}

  pod-2:
    <<: *pod
    extends: &by-count {file: deploy/docker/workers/1-to-3.yml, service: "worker-2.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    ports: ["127.0.0.1:${ROOST_WORKER_2_PORT:-8002}:8002", "127.0.0.1:${ROOST_SIDECAR_2_PORT:-7847}:7846"]
    networks: {default: &names-2 {aliases: [worker-2, sidecar-2]}, cluster: *names-2}

  pod-3:
    <<: *pod
    extends: {<<: *by-count, service: "worker-3.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    ports: ["127.0.0.1:${ROOST_WORKER_3_PORT:-8003}:8003", "127.0.0.1:${ROOST_SIDECAR_3_PORT:-7848}:7846"]
    networks: {default: &names-3 {aliases: [worker-3, sidecar-3]}, cluster: *names-3}

  sidecar-1:
    network_mode: service:pod-1
    networks: !reset null
    ports: !reset []
    depends_on:
      pod-1: {condition: service_started}

  sidecar-2:
    extends: &in-pod-2 {<<: *by-count, service: "in-pod-2.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    networks: !reset null
    ports: !reset []
    depends_on:
      pod-2: {condition: service_started}

  sidecar-3:
    extends: &in-pod-3 {<<: *by-count, service: "in-pod-3.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    networks: !reset null
    ports: !reset []
    depends_on:
      pod-3: {condition: service_started}

  worker-1:
    network_mode: service:pod-1
    networks: !reset null
    ports: !reset []
    environment: *worker-environment
    depends_on: !override
      pod-1: {condition: service_started}
      sidecar-1: {condition: service_started}

  worker-2:
    extends: *in-pod-2
    networks: !reset null
    ports: !reset []
    environment: *worker-environment
    depends_on: !override
      pod-2: {condition: service_started}
      sidecar-2: {condition: service_started}

  worker-3:
    extends: *in-pod-3
    networks: !reset null
    ports: !reset []
    environment: *worker-environment
    depends_on: !override
      pod-3: {condition: service_started}
      sidecar-3: {condition: service_started}

  gateway:
    extends: {<<: *by-count, service: "gossip-gateway.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    environment:
      <<: *cli
      ROOST_GATEWAY_CLUSTER: roost:///sidecar-1:7846
    depends_on: !override
      sidecar-1: {condition: service_started}

  ready:
    environment: {<<: *cli, HAS_DATABASE: ""}

  prometheus:
    command:
      - --config.file=/etc/prometheus/prometheus.gossip.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
      - --storage.tsdb.retention.size=1GB
      - --query.lookback-delta=1m
      - --enable-feature=exemplar-storage
      - --log.level=warn
      - --web.cors.origin=none
      - --web.listen-address=prometheus-private:9090
      - --web.external-url=http://127.0.0.1:${ROOST_PROMETHEUS_PORT:-9090}
