# The overrides that docker-compose.secure.yml applies to docker-compose.yml.
#
# `certificates` writes each service's credentials to its own volume, mounted at /certs. The services start after it finishes.

x-health-check: &shown # client credentials, also used by the health checks
  ROOST_TLS_AUTHORITY: /certs/authority.pem
  ROOST_TLS_CERTIFICATE: /certs/own.pem
  ROOST_TLS_KEY: /certs/own.key

x-worker-environment: &worker-environment
  <<: *shown
  ROOST_WORKER_TLS_AUTHORITY: /certs/authority.pem
  ROOST_WORKER_TLS_CERTIFICATE: /certs/own.pem
  ROOST_WORKER_TLS_KEY: /certs/own.key
  ROOST_WORKER_METRICS_TLS: "true"

x-sidecar-environment: &sidecar-environment
  <<: *shown
  ROOST_GOSSIP_KEY_FILE: /certs/gossip.keys
  ROOST_GOSSIP_TLS_AUTHORITY: /certs/authority.pem
  ROOST_GOSSIP_TLS_CERTIFICATE: /certs/own.pem
  ROOST_GOSSIP_TLS_KEY: /certs/own.key
  ROOST_GOSSIP_METRICS_TLS: "true"

x-wait: &when-certified
  certificates: {condition: service_completed_successfully}

x-command: &command
  image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-client:${ROOST_TAG:-0.7.0}
  extends: {file: deploy/docker/choices/roles.yml, service: client}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:${ROOST_NO_NEW_PRIVILEGES:-true}"]
  tmpfs: ["/tmp:size=16m,mode=1777"]
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
  restart: "no"
  mem_limit: 256m
  cpus: 1.0
  pids_limit: 128

services:
  operator: # for the commands that a gateway's certificate does not allow: docker compose run --rm operator logs MODEL
    <<: *command
    profiles: [operator]
    environment:
      ROOST_COORDINATOR: roost://coordinator:9000/sidecar-1:7846
      ROOST_PEER_NETWORK: "true"
      ROOST_TLS_AUTHORITY: /certs/authority.pem
      ROOST_TLS_CERTIFICATE: /certs/operator.pem
      ROOST_TLS_KEY: /certs/operator.key
    volumes: ["user-certs:/certs:ro", "database:/var/lib/roost/state"]

  certificates:
    <<: *command
    build:
      context: .
      tags: ["roost-client:${ROOST_TAG:-local}"]
      args: {SERVICE: client, HTTP_PROXY, HTTPS_PROXY, ALL_PROXY, NO_PROXY, http_proxy, https_proxy, all_proxy, no_proxy}
    entrypoint: [sh, /scripts/certificates.sh]
    command: []
    environment: [ROOST_ADVERTISE_HOST]
    network_mode: none
    volumes:
      - authority:/issued/authority
      - user-certs:/issued/user
      - coordinator-certs:/issued/coordinator
      - gateway-certs:/issued/gateway
      - load-certs:/issued/load
      - prometheus-certs:/issued/prometheus
      - worker-1-certs:/issued/worker-1
      - worker-2-certs:/issued/worker-2
      - worker-3-certs:/issued/worker-3
      - sidecar-1-certs:/issued/sidecar-1
      - sidecar-2-certs:/issued/sidecar-2
      - sidecar-3-certs:/issued/sidecar-3

  coordinator:
    environment:
      <<: *shown
      ROOST_COORDINATOR_TLS_AUTHORITY: /certs/authority.pem
      ROOST_COORDINATOR_TLS_CERTIFICATE: /certs/own.pem
      ROOST_COORDINATOR_TLS_KEY: /certs/own.key
      ROOST_COORDINATOR_METRICS_TLS: "true"
      ROOST_COORDINATOR_TOKENS: /certs/tokens
    volumes: ["coordinator-certs:/certs:ro"]
    depends_on: *when-certified

  worker-1:
    environment: *worker-environment
    volumes: ["worker-1-certs:/certs:ro"]
    depends_on: *when-certified

  worker-2:
    environment: *worker-environment
    volumes: ["worker-2-certs:/certs:ro"]
    depends_on: *when-certified

  worker-3:
    environment: *worker-environment
    volumes: ["worker-3-certs:/certs:ro"]
    depends_on: *when-certified

  worker:
    profiles: [open] # disabled: a certificate names its worker, and --scale generates unpredictable names

  sidecar-1:
    environment: *sidecar-environment
    networks: [default] # for clients with certificates
    volumes: ["sidecar-1-certs:/certs:ro"]
    depends_on: *when-certified

  sidecar-2:
    environment: *sidecar-environment
    networks: [default] # for clients with certificates
    volumes: ["sidecar-2-certs:/certs:ro"]
    depends_on: *when-certified

  sidecar-3:
    environment: *sidecar-environment
    networks: [default] # for clients with certificates
    volumes: ["sidecar-3-certs:/certs:ro"]
    depends_on: *when-certified

  gateway: # clients authenticate with tokens
    environment:
      <<: *shown
      ROOST_GATEWAY_CLUSTER_AUTHORITY: /certs/authority.pem
      ROOST_GATEWAY_TLS_CERTIFICATE: /certs/own.pem
      ROOST_GATEWAY_TLS_KEY: /certs/own.key
      ROOST_GATEWAY_METRICS_TLS: "true"
      ROOST_GATEWAY_TOKENS: /certs/tokens
    volumes: ["gateway-certs:/certs:ro"]
    depends_on: *when-certified

  load:
    environment:
      ROOST_TLS_AUTHORITY: /certs/authority.pem
      ROOST_TOKEN_FILE: /certs/token
    volumes: ["load-certs:/certs:ro"]
    depends_on: *when-certified

  prometheus:
    command:
      - --config.file=/etc/prometheus/prometheus.secure.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
      - --storage.tsdb.retention.size=1GB
      - --query.lookback-delta=1m
      - --enable-feature=exemplar-storage
      - --log.level=warn
      - --web.cors.origin=none
      - --web.listen-address=prometheus-private:9090
      - --web.external-url=http://127.0.0.1:${ROOST_PROMETHEUS_PORT:-9090}
    volumes: ["prometheus-certs:/certs:ro"]
    depends_on: *when-certified

  ready:
    environment: {<<: *shown, SCHEME: https, KEYS: "true", HAS_SIGN_IN_LINK: ""}
    volumes: ["prometheus-certs:/certs:ro"] # the role `monitor` can only read

volumes:
  authority:
  user-certs:
  coordinator-certs:
  gateway-certs:
  load-certs:
  prometheus-certs:
  worker-1-certs:
  worker-2-certs:
  worker-3-certs:
  sidecar-1-certs:
  sidecar-2-certs:
  sidecar-3-certs:
