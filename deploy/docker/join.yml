# The overrides that docker-compose.join.yml applies to docker-compose.yml: `roost join` runs worker-1, and nothing else runs.

x-off: &off
  profiles: !override [first-machine]

services:
  join: # gets the certificate, so that the worker and its model servers never see the token
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-join:${ROOST_TAG:-0.7.0}
    build:
      context: .
      args: {SERVICE: client, EXTRAS: worker, HTTP_PROXY, HTTPS_PROXY, ALL_PROXY, NO_PROXY, http_proxy, https_proxy, all_proxy, no_proxy}
    entrypoint: [sh, /scripts/join.sh]
    environment:
      ROOST_JOIN:
      ROOST_NODE_DIR: &folder /var/lib/roost/state/node
      NAME: ${ROOST_NODE_ID:-${ROOST_ADVERTISE_HOST:-}}
      ADDRESS: ${ROOST_ADVERTISE_HOST:-dial-out.roost.internal}:${ROOST_WORKER_1_PORT:-8001} # the default means none
      ALIAS: &alias ${ROOST_ADVERTISE_HOST:-dial-out}.roost.internal # for the health check, because the certificate has no loopback name
    volumes: ["node:/var/lib/roost/state"]
    restart: "no"
    extends: {file: deploy/docker/choices/roles.yml, service: client}
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:${ROOST_NO_NEW_PRIVILEGES:-true}"]
    tmpfs: ["/tmp:size=16m,mode=1777"]
    logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
    mem_limit: 512m
    cpus: 1.0
    pids_limit: 128

  worker-1:
    entrypoint: [roost, join]
    command: !reset null
    environment: !override
      ROOST_NODE_DIR: *folder
      ROOST_PEER_NETWORK: "false" # the first machine's service names mean nothing here
      ROOST_TLS_AUTHORITY: /var/lib/roost/state/node/authority.pem
      ROOST_TLS_CERTIFICATE: /var/lib/roost/state/node/worker.pem
      ROOST_TLS_KEY: /var/lib/roost/state/node/node.key
      ROOST_WORKER_KEEP_CONVERSATIONS:
      ROOST_WORKER_LOG_FILE: ${ROOST_WORKER_LOG_FILE:-/proc/1/fd/2}
      ROOST_WORKER_MEMORY: ${ROOST_WORKER_MEMORY:-shared} # the same default RAM as on the first machine
      ROOST_WORKER_METRICS_TLS: "true"
      ROOST_WORKER_MODELS: ${ROOST_WORKER_MODELS:-${ROOST_CATALOGUE:-/etc/roost/models.toml}}
      ROOST_WORKER_MODEL_FOLDERS: /my-models${ROOST_WORKER_MODEL_FOLDERS:+:}${ROOST_WORKER_MODEL_FOLDERS:-}
      HF_ENDPOINT:
      HF_TOKEN:
    networks: {default: {aliases: [*alias]}}
    ports: !override ["${ROOST_WORKER_1_PORT:-8001}:8001", "${ROOST_JOIN_METRICS_PORT:-9101}:9101"] # gRPC and metrics; both need a certificate
    healthcheck: {test: [CMD, python, -m, roost.service.healthcheck, "${ROOST_ADVERTISE_HOST:-dial-out}.roost.internal:8001"]}
    volumes: ["node:/var/lib/roost/state"]
    depends_on: !override
      join: {condition: service_completed_successfully}
      open-clone: {condition: service_completed_successfully}
      check-settings: {condition: service_completed_successfully}

  open-clone: &in-join-image
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-join:${ROOST_TAG:-0.7.0}

  check-settings: *in-join-image

  prepare-models: *off
  coordinator: *off
  worker-2: *off
  worker-3: *off
  worker: *off
  sidecar-1: *off
  sidecar-2: *off
  sidecar-3: *off
  gateway: *off
  ready: *off
  gateway-metrics: *off
  prometheus: *off
  grafana: *off
  alertmanager: *off
  prometheus-proxy: *off
  grafana-proxy: *off
  alertmanager-proxy: *off
  load: *off

volumes:
  node:
