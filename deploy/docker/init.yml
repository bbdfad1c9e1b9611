# The overrides that docker-compose.init.yml applies to the secure cluster. Each port that it opens needs a certificate or a join token.

services:
  enrolment:
    image: roost-coordinator:${ROOST_TAG:-0.5.0}
    entrypoint: [python, -m, roost.cli.enrolment.compose_server]
    environment:
      ROOST_ADVERTISE_HOST: ${ROOST_ADVERTISE_HOST:?set it in .env to the address at which other machines reach this one}
      ROOST_CLUSTER_DIR: /issued/authority
      ROOST_JOIN_METRICS_PORT: ${ROOST_JOIN_METRICS_PORT:-9101}
      ROOST_JOIN_PORT: ${ROOST_JOIN_PORT:-9443}
      ROOST_PORT: ${ROOST_PORT:-9000}
    ports: ["${ROOST_JOIN_PORT:-9443}:9443"]
    volumes: ["authority:/issued/authority", "scraping:/var/lib/roost/state"]
    healthcheck: {test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/9443"]}
    depends_on:
      certificates: {condition: service_completed_successfully}
    restart: unless-stopped
    pull_policy: never
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: ["/tmp:size=16m,mode=1777"]
    logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
    mem_limit: 512m
    cpus: 1.0
    pids_limit: 128

  coordinator:
    ports: !override ["${ROOST_PORT:-9000}:9000", "127.0.0.1:${ROOST_CONSOLE_PORT:-9100}:9100"]

  # Joined workers copy model files and KV caches from these.
  worker-1:
    ports: !override ["${ROOST_WORKER_1_PORT:-8001}:8001"]

  worker-2:
    ports: !override ["${ROOST_WORKER_2_PORT:-8002}:8002"]

  worker-3:
    ports: !override ["${ROOST_WORKER_3_PORT:-8003}:8003"]
