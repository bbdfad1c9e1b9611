# The overrides that docker-compose.init.yml applies to the secure cluster. Each port that it opens needs a certificate or a join token.

x-service: &service
  depends_on:
    certificates: {condition: service_completed_successfully}
  restart: unless-stopped
  extends: {file: deploy/docker/choices/roles.yml, service: client}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:${ROOST_NO_NEW_PRIVILEGES:-true}"]
  tmpfs: ["/tmp:size=16m,mode=1777"]
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
  mem_limit: 512m
  cpus: 1.0
  pids_limit: 128

services:
  enrolment:
    <<: *service
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-coordinator:${ROOST_TAG:-0.7.0}
    entrypoint: [python, -m, roost.cli.enrolment.compose_server]
    environment:
      ROOST_ADVERTISE_HOST: ${ROOST_ADVERTISE_HOST:?set it in .env to the address at which other machines reach this one}
      ROOST_CLUSTER_DIR: /issued/authority
      ROOST_JOIN_METRICS_PORT: ${ROOST_JOIN_METRICS_PORT:-9101}
      ROOST_JOIN_PORT: ${ROOST_JOIN_PORT:-9443}
      ROOST_PORT: ${ROOST_PORT:-9000}
    ports: ["${ROOST_JOIN_PORT:-9443}:9443"]
    volumes_from: [certificates] # it signs with the CA, and hands the list of revoked certificates to every service
    volumes: ["scraping:/var/lib/roost/state"]
    healthcheck: {test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/9443"], interval: 30s}

  renewal: # renews this machine's 90-day certificates once they are 30 days old
    <<: *service
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-client:${ROOST_TAG:-0.7.0}
    entrypoint: [sh, -c]
    command: ['while sleep 600; do find /issued/coordinator/own.pem -mtime +29 -exec sh /scripts/certificates.sh ";"; done']
    environment: [ROOST_ADVERTISE_HOST]
    volumes_from: [certificates]
    network_mode: none
    init: true

  coordinator:
    ports: !override ["${ROOST_PORT:-9000}:9000", "127.0.0.1:${ROOST_CONSOLE_PORT:-9100}:9100"]

  # Joined workers copy model files and KV caches from these.
  worker-1:
    ports: !override ["${ROOST_WORKER_1_PORT:-8001}:8001"]

  worker-2:
    ports: !override ["${ROOST_WORKER_2_PORT:-8002}:8002"]

  worker-3:
    ports: !override ["${ROOST_WORKER_3_PORT:-8003}:8003"]

  # Clients with certificates fail over to these, at the advertised address.
  sidecar-1:
    ports: !override ["${ROOST_SIDECAR_1_PORT:-7846}:7846"]

  sidecar-2:
    ports: !override ["${ROOST_SIDECAR_2_PORT:-7847}:7846"]

  sidecar-3:
    ports: !override ["${ROOST_SIDECAR_3_PORT:-7848}:7846"]
