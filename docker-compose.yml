# A complete cluster on one machine: `docker compose up`. See .env.example for its settings, and docs/deploy/compose.md.
# The images' tag is the version, so `up` builds them again after an upgrade.
name: roost

x-hardened: &hardened
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:${ROOST_NO_NEW_PRIVILEGES:-true}"]
  tmpfs: ["/tmp:size=64m,mode=1777"]
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
  restart: unless-stopped
  mem_limit: 512m
  cpus: 1.0
  pids_limit: 256

x-check: &check {interval: 30s, start_period: 120s} # each check takes CPU from the models
x-client: &client {file: deploy/docker/choices/roles.yml, service: client}
x-member: &member {file: deploy/docker/choices/roles.yml, service: member}
x-private: &private {file: deploy/docker/choices/roles.yml, service: private}
x-monitor: &monitor {file: deploy/docker/choices/roles.yml, service: monitor}
x-roost: &roost {<<: *hardened, extends: *client, healthcheck: *check}
x-third-party: &third-party {<<: *hardened, extends: *monitor, pull_policy: missing}
x-proxy: &proxy {HTTP_PROXY, HTTPS_PROXY, ALL_PROXY, NO_PROXY, http_proxy, https_proxy, all_proxy, no_proxy}
x-build: &build {<<: *proxy, COMPILED: "${ROOST_COMPILED:-false}", REVISION: "${ROOST_REVISION:-}"}
x-folder: &folder {type: bind, source: "${ROOST_MODELS_FOLDER:-./my-models}", target: /my-models, read_only: true, bind: {create_host_path: false}}
x-started: &started {condition: service_started}
x-healthy: &healthy {condition: service_healthy}
x-healthy-if-any: &healthy-if-any {<<: *healthy, required: false}
x-done: &done {condition: service_completed_successfully}
x-once: &once {<<: *roost, healthcheck: {disable: true}, restart: "no"}

# Only the workers download. The other services get the proxy, which may have a password, if they export traces.
x-traces-proxy: &traces-proxy
  path: deploy/docker/settings/${OTEL_EXPORTER_OTLP_ENDPOINT:+proxy}.env
  required: false

x-cli: &cli # for `docker compose exec SERVICE roost ...`
  ROOST_COORDINATOR: &cluster roost://coordinator:9000/sidecar-1:7846 # the coordinator names the other sidecars
  ROOST_PEER_NETWORK: "true"
  HF_ENDPOINT:

# Unless an override mounts /etc/roost/models.toml, the services read /catalogue/models.toml. The images have deploy/docker/models.toml there.
x-worker-environment: &worker-environment
  <<: *cli
  ROOST_WORKER_COORDINATOR_HOST: coordinator
  ROOST_WORKER_MEMORY: ${ROOST_WORKER_MEMORY:-shared} # through a ledger on the models volume
  ROOST_WORKER_MODELS: &models ${ROOST_WORKER_MODELS:-${ROOST_CATALOGUE:-/etc/roost/models.toml}}
  ROOST_WORKER_MODEL_FOLDERS: /my-models${ROOST_WORKER_MODEL_FOLDERS:+:}${ROOST_WORKER_MODEL_FOLDERS:-}
  ROOST_WORKER_KEEP_CONVERSATIONS:
  ROOST_WORKER_STATE_DIR: /var/lib/roost/models/.state
  HF_TOKEN:

x-worker: &worker
  <<: *roost
  image: &worker-image ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-worker:${ROOST_TAG:-0.7.0}
  extends: *member
  env_file:
    - deploy/docker/settings/worker.env
    - deploy/docker/settings/hub.env
    - deploy/docker/settings/proxy.env
    - {path: .env.workers, required: false} # any other variable, such as a provider's key
  depends_on: [coordinator]
  volumes: ["models:/var/lib/roost/models", *folder]
  init: true # reaps the children of killed engine processes
  stop_grace_period: 2720s # up to 1,200 s each for replacements and to drain, up to 300 s with --keep-conversations, and time to exit
  mem_limit: ${ROOST_WORKER_LIMIT:-0}
  cpus: ${ROOST_WORKER_CPUS:-0}
  pids_limit: 4096

x-sidecar: &sidecar
  <<: *roost
  image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-gossip:${ROOST_TAG:-0.7.0}
  env_file: [deploy/docker/settings/gossip.env, *traces-proxy]
  volumes: [*folder]

x-sidecar-environment: &sidecar-environment
  ROOST_GOSSIP_MODELS: ${ROOST_GOSSIP_MODELS:-${ROOST_CATALOGUE:-/etc/roost/models.toml}}
  ROOST_GOSSIP_SEEDS: sidecar-1:7946,sidecar-${ROOST_WORKERS:-3}:7946

services:
  prepare-models: # downloads the built-in model while the cluster starts
    <<: *once
    image: *worker-image
    command: [prepare, smollm2-135m-instruct]
    env_file: [deploy/docker/settings/hub.env, deploy/docker/settings/proxy.env]
    volumes: ["models:/var/lib/roost/models"]
    mem_limit: 2g

  coordinator:
    <<: *roost
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-coordinator:${ROOST_TAG:-0.7.0}
    extends: *member
    env_file: [deploy/docker/settings/coordinator.env, *traces-proxy]
    build:
      context: .
      tags: ["roost-coordinator:${ROOST_TAG:-local}"]
      args: {<<: *build, SERVICE: coordinator, EXTRAS: cli}
    ports: ["127.0.0.1:${ROOST_PORT:-9000}:9000", "127.0.0.1:${ROOST_CONSOLE_PORT:-9100}:9100"] # gRPC; web console and metrics
    environment:
      <<: *cli
      ROOST_COORDINATOR_GATEWAY_CONSOLE: ${ROOST_COORDINATOR_GATEWAY_CONSOLE:-http://127.0.0.1:${ROOST_GATEWAY_CONSOLE_PORT:-9180}/console/}
      ROOST_COORDINATOR_DATABASE: ${ROOST_DATABASE:-${ROOST_COORDINATOR_DATABASE:-/var/lib/roost/state/roost.db}} # or a postgresql:// URL
      ROOST_COORDINATOR_MODELS: ${ROOST_COORDINATOR_MODELS:-${ROOST_CATALOGUE:-/etc/roost/models.toml}}
      ROOST_COORDINATOR_STATE_DIR: /var/lib/roost/state
    volumes: ["database:/var/lib/roost/state", *folder]

  worker-1:
    <<: *worker
    build:
      context: .
      tags: ["roost-worker:${ROOST_TAG:-local}"]
      args: {<<: *proxy, SERVICE: worker, EXTRAS: "cli,llamacpp", REVISION: "${ROOST_REVISION:-}"}
    environment:
      <<: *worker-environment
      ROOST_WORKER_NODE_ID: worker-1
      ROOST_WORKER_SIDECAR: sidecar-1:7846
      ROOST_WORKER_PORT: 8001
      ROOST_WORKER_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_WORKER_1_PORT:-8001}
      ROOST_WORKER_PEER_ADDRESS: worker-1:8001
      ROOST_WORKER_METRICS_PORT: 9101
    ports: ["127.0.0.1:${ROOST_WORKER_1_PORT:-8001}:8001"]
    healthcheck: {<<: *check, test: [CMD, python, -m, roost.service.healthcheck, "127.0.0.1:8001"]}

  worker-2:
    <<: *worker
    extends: &second {file: deploy/docker/workers/1-to-3.yml, service: "worker-2.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    environment:
      <<: *worker-environment
      ROOST_WORKER_NODE_ID: worker-2
      ROOST_WORKER_SIDECAR: sidecar-2:7846
      ROOST_WORKER_PORT: 8002
      ROOST_WORKER_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_WORKER_2_PORT:-8002}
      ROOST_WORKER_PEER_ADDRESS: worker-2:8002
      ROOST_WORKER_METRICS_PORT: 9102
    ports: ["127.0.0.1:${ROOST_WORKER_2_PORT:-8002}:8002"]
    healthcheck: {<<: *check, test: [CMD, python, -m, roost.service.healthcheck, "127.0.0.1:8002"]}

  worker-3:
    <<: *worker
    extends: {file: deploy/docker/workers/1-to-3.yml, service: "worker-3.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    environment:
      <<: *worker-environment
      ROOST_WORKER_NODE_ID: worker-3
      ROOST_WORKER_SIDECAR: sidecar-3:7846
      ROOST_WORKER_PORT: 8003
      ROOST_WORKER_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_WORKER_3_PORT:-8003}
      ROOST_WORKER_PEER_ADDRESS: worker-3:8003
      ROOST_WORKER_METRICS_PORT: 9103
    ports: ["127.0.0.1:${ROOST_WORKER_3_PORT:-8003}:8003"]
    healthcheck: {<<: *check, test: [CMD, python, -m, roost.service.healthcheck, "127.0.0.1:8003"]}

  worker: # extra workers, without sidecars: docker compose up --scale worker=5
    <<: *worker
    deploy: {replicas: 0}
    entrypoint: # its name is the address at which Prometheus reaches it
      - sh
      - -c
      - |
        own=$$(getent ahostsv4 "$$(hostname).$$ROOST_TRUSTED_NETWORK")
        exec python -m roost.worker --node-id "$${own%% *}" "$$@"
      - sh
    environment: *worker-environment

  sidecar-1:
    <<: *sidecar
    extends: {<<: *second, service: "sidecar-1.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    build:
      context: .
      tags: ["roost-gossip:${ROOST_TAG:-local}"]
      args: {<<: *build, SERVICE: gossip}
    environment:
      <<: *sidecar-environment
      ROOST_GOSSIP_NODE_ID: worker-1
      ROOST_GOSSIP_GRPC_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_SIDECAR_1_PORT:-7846}
      ROOST_GOSSIP_GRPC_PEER_ADDRESS: sidecar-1:7846
    ports: ["127.0.0.1:${ROOST_SIDECAR_1_PORT:-7846}:7846"]

  sidecar-2:
    <<: *sidecar
    extends: {<<: *second, service: "sidecar-2.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    environment:
      <<: *sidecar-environment
      ROOST_GOSSIP_NODE_ID: worker-2
      ROOST_GOSSIP_GRPC_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_SIDECAR_2_PORT:-7847}
      ROOST_GOSSIP_GRPC_PEER_ADDRESS: sidecar-2:7846
    ports: ["127.0.0.1:${ROOST_SIDECAR_2_PORT:-7847}:7846"]

  sidecar-3:
    <<: *sidecar
    extends: {<<: *second, service: "sidecar-3.ROOST_WORKERS-must-be-1-2-or-3.is-${ROOST_WORKERS:-3}"}
    environment:
      <<: *sidecar-environment
      ROOST_GOSSIP_NODE_ID: worker-3
      ROOST_GOSSIP_GRPC_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_SIDECAR_3_PORT:-7848}
      ROOST_GOSSIP_GRPC_PEER_ADDRESS: sidecar-3:7846
    ports: ["127.0.0.1:${ROOST_SIDECAR_3_PORT:-7848}:7846"]

  gateway:
    <<: *roost
    image: &gateway-image ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-gateway:${ROOST_TAG:-0.7.0}
    extends: *member
    env_file: [deploy/docker/settings/gateway.env, *traces-proxy]
    build:
      context: .
      tags: ["roost-gateway:${ROOST_TAG:-local}"]
      args: {<<: *build, SERVICE: gateway, EXTRAS: cli}
    hostname: gateway # the coordinator remembers gateways by name
    ports:
      - ${ROOST_LISTEN:-127.0.0.1}:${ROOST_HTTP_PORT:-8080}:${ROOST_HTTP_PORT:-8080}
      - ${ROOST_LISTEN:-127.0.0.1}:${ROOST_GRPC_PORT:-9080}:9080
      - 127.0.0.1:${ROOST_GATEWAY_CONSOLE_PORT:-9180}:9180 # keep this on loopback: it takes keys in plain text
    environment:
      <<: *cli
      ROOST_PUBLISHED_ON: ${ROOST_LISTEN:-127.0.0.1}
      ROOST_GRAFANA_PORT: ${ROOST_GRAFANA_PORT:-3000} # the console links to it
      ROOST_GATEWAY_CLUSTER: *cluster
      ROOST_GATEWAY_HTTP_PORT: ${ROOST_HTTP_PORT:-8080} # the console shows it in its examples
      ROOST_GATEWAY_REQUIRE_KEYS: &keys ${ROOST_REQUIRE_KEYS:-${ROOST_GATEWAY_REQUIRE_KEYS:-${ROOST_LISTEN:+true}}}
      ROOST_GATEWAY_STATE_DIR: /var/lib/roost/state
      ROOST_GATEWAY_METRICS_TOKEN_FILE: /var/lib/roost/state/metrics.token
    volumes: ["gateways:/var/lib/roost/state", *folder]
    depends_on: [coordinator]
    mem_limit: 4g # half is for requests: over 1,000 of 100,000 tokens
    stop_grace_period: 1245s # covers the gateway's --drain-timeout, and the hand-over of its stored responses

  ready: # prints the addresses and the device
    <<: *roost
    image: *gateway-image
    extends: *private
    entrypoint: [sh, /scripts/ready.sh]
    environment: {<<: *cli, KEYS: *keys, CATALOGUE: *models, ROOST_LISTEN, ROOST_HTTP_PORT, ROOST_GRPC_PORT, ROOST_GATEWAY_CONSOLE_PORT, ROOST_GRAFANA_PORT, ROOST_PROMETHEUS_PORT, ROOST_ALERTMANAGER_PORT}
    volumes: ["models:/var/lib/roost/models:ro", "./deploy:/deploy:ro", "notes:/notes:ro", "gateways:/gateways:ro", *folder]
    healthcheck: {<<: *check, test: [CMD, test, -e, /tmp/announced], interval: 15s} # `up --wait` returns after the message
    init: true
    depends_on:
      gateway: *healthy
      worker-1: *healthy
      coordinator: *healthy-if-any # the gossip cluster has none
      prepare-models: {<<: *done, required: false} # your own models need no hub
      check-settings: *done
      alertmanager: {<<: *started, required: false}

  check-settings: # warns of the lines in .env that have no effect
    <<: *once
    image: *gateway-image
    entrypoint: [python, -m, roost.cli.compose.check_settings, /clone, /notes/warnings]
    environment: {CATALOGUE: *models}
    user: root # only its owner may be able to read .env
    cap_add: [DAC_OVERRIDE]
    network_mode: none
    volumes: [".:/clone:ro", "notes:/notes", *folder]

  # Never runs. Compose's own error for ROOST_LISTEN=localhost names no variable. Its error for a list with equal items has this name.
  set-ROOST_LISTEN-to-127.0.0.1-not-localhost:
    <<: *once
    image: *gateway-image
    profiles: [never]
    deploy: {replicas: 0}
    group_add: [localhost, "${ROOST_LISTEN:-}"]

  open-clone: # undoes a strict umask
    <<: *once
    image: *gateway-image
    entrypoint: [sh, /scripts/open-clone.sh]
    user: root
    cap_add: [DAC_OVERRIDE, FOWNER]
    network_mode: none
    volumes: [".:/clone"]

  gateway-metrics: # hands the gateway's metrics token to Prometheus's user
    <<: *once
    image: *gateway-image
    entrypoint: [timeout, "600", sh, -c, "until [ -s /gateways/metrics.token ]; do sleep 1; done; install -m 644 /gateways/metrics.token state"]
    volumes: ["gateways:/gateways:ro", "scraping:/var/lib/roost/state"]
    depends_on: [gateway]

  prometheus:
    <<: *third-party
    image: prom/prometheus:v3.5.3
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
      - --storage.tsdb.retention.size=1GB
      - --query.lookback-delta=1m # or the series of the last run linger for 5 minutes after `up`
      - --enable-feature=exemplar-storage # links gateway metrics to traces
      - --log.level=warn
      - --web.cors.origin=none
      - --web.listen-address=prometheus-private:9090
      - --web.external-url=http://127.0.0.1:${ROOST_PROMETHEUS_PORT:-9090} # for the links in alerts
    environment: {GRAFANA_URL: "http://127.0.0.1:${ROOST_GRAFANA_PORT:-3000}"} # likewise
    networks: {cluster: {}, monitoring: {aliases: [prometheus-private]}}
    volumes:
      - ./deploy/prometheus:/etc/prometheus:ro
      - ./deploy/docker/workers/targets-${ROOST_WORKERS:-3}.yml:/etc/workers.yml:ro
      - scraping:/scraping:ro
      - prometheus:/prometheus
    healthcheck: {<<: *check, test: [CMD, env, "NO_PROXY=*", promtool, check, healthy, "--url=http://prometheus-private:9090"]}
    depends_on: {gateway-metrics: *done, open-clone: *done, prometheus-proxy: *started}
    stop_grace_period: 20s

  grafana:
    <<: *third-party
    image: grafana/grafana:13.2.4
    env_file: # with a password, this names no file
      - {path: "deploy/docker/grafana-without-login${GRAFANA_ADMIN_PASSWORD:+.off}.env", required: false}
    environment:
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_AUTH_ANONYMOUS_ENABLED: "true" # anyone on this machine can view; only the administrator can edit
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
      GF_LOG_LEVEL: warn
      GF_LOG_MODE: console
      GF_PLUGINS_DISABLE_PLUGINS: elasticsearch,grafana-postgresql-datasource,grafana-pyroscope-datasource,influxdb,jaeger,loki,mssql,mysql,opentsdb,stackdriver,tempo,zipkin
      GF_PLUGINS_PREINSTALL_DISABLED: "true" # or a read-only root loses the Prometheus plugin
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_ADMIN_PASSWORD:-}
      GF_SERVER_ENABLE_GZIP: "false"
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    healthcheck: {<<: *check, test: [CMD, wget, -q, --spider, "http://127.0.0.1:3000/api/health"]}
    depends_on: [prometheus, grafana-proxy]
    stop_grace_period: 20s
    mem_limit: 1g

  alertmanager: # docker compose --profile alert up
    <<: *third-party
    profiles: [alert]
    image: prom/alertmanager:v0.33.1
    command:
      - --config.file=/etc/alertmanager/alertmanager.yml
      - --storage.path=/alertmanager
      - --cluster.listen-address= # disables clustering
      - --web.listen-address=alertmanager-private:9093
    networks: {cluster: {}, monitoring: {aliases: [alertmanager-private]}} # it sends its notifications through `cluster`
    volumes:
      - ./deploy/alertmanager:/etc/alertmanager:ro
      - alertmanager:/alertmanager
    healthcheck: {<<: *check, test: [CMD, env, "NO_PROXY=*", amtool, "--alertmanager.url=http://alertmanager-private:9093", config, show]}
    depends_on: {open-clone: *done, alertmanager-proxy: *started}

  prometheus-proxy: &monitoring-proxy # publishes the port, keeps web pages out, and with keys asks for a password
    <<: *roost
    image: *gateway-image
    extends: *private
    entrypoint: [python, -m, roost.cli.compose.monitoring_proxy]
    command: ["prometheus-private:9090"]
    networks: [monitoring]
    ports: ["127.0.0.1:${ROOST_PROMETHEUS_PORT:-9090}:9090"]
    volumes: ["scraping:/scraping:ro"]
    healthcheck: {test: [CMD, "true"], interval: 15s}
    init: true
    mem_limit: 128m

  grafana-proxy: # Grafana's viewers can query Prometheus
    <<: *monitoring-proxy
    command: ["grafana:3000"]
    ports: ["127.0.0.1:${ROOST_GRAFANA_PORT:-3000}:3000"]

  alertmanager-proxy:
    <<: *monitoring-proxy
    profiles: [alert]
    command: ["alertmanager-private:9093"]
    ports: ["127.0.0.1:${ROOST_ALERTMANAGER_PORT:-9093}:9093"]

  load: # conversations and model swaps, for the dashboards: docker compose run --rm load
    <<: *roost
    profiles: [load]
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-client:${ROOST_TAG:-0.7.0}
    build:
      context: .
      tags: ["roost-client:${ROOST_TAG:-local}"]
      args: {<<: *proxy, SERVICE: client}
    environment: {<<: *cli, ROOST_API_KEY}
    command:
      - traffic
      - --gateway=http://gateway:${ROOST_HTTP_PORT:-8080}
      - --models=${ROOST_LOAD_MODELS:-}
      - --rate=${ROOST_LOAD_RATE:-1}
      - --duration=${ROOST_LOAD_DURATION:-300}
      - --concurrency=${ROOST_LOAD_CONCURRENCY:-4}
      - --timeout=${ROOST_LOAD_TIMEOUT:-120}
    depends_on: {gateway: *healthy, worker-1: *healthy, worker-2: *healthy-if-any, worker-3: *healthy-if-any}
    restart: "no"

networks:
  cluster: # its containers trust each other. Docker resolves a name on the first network in lexical order, which must be this one.
    name: 0-${COMPOSE_PROJECT_NAME}-cluster
  monitoring: # Without an address of its own on this bridge, the host reaches the monitors only through their proxies.
    internal: true
    driver_opts: {com.docker.network.bridge.inhibit_ipv4: "true"}

volumes:
  notes:
  models:
  database:
  gateways:
  scraping:
  prometheus:
  grafana:
  alertmanager:
