# A complete cluster on one machine: `docker compose up`. See docs/deployment.md.
#
# Published ports bind to 127.0.0.1, and each has a variable to change it. Workers advertise host addresses, because clients run on the
# host; the gateways use the host network for the same reason. Containers reach each other by service name, which they advertise
# as their peer address.
#
# The coordinator schedules requests. While it is down, clients fail over to the workers' gossip sidecars.
name: roost

x-hardened: &hardened
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: ["/tmp:size=64m,mode=1777"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

x-worker-environment: &worker-environment
  ROOST_WORKER_COORDINATOR_HOST: coordinator
  ROOST_WORKER_INSECURE: "true" # lets other workers fetch the KV cache of migrated requests; see docs/security.md
  ROOST_WORKER_MEMORY: ${ROOST_WORKER_MEMORY:-500MB} # fits the first model, or 2 of the load generator's 4; 250MB forces evictions
  ROOST_WORKER_STATE_DIR: /var/lib/roost/models/.state
  HF_ENDPOINT: # passed through from your shell, for the models that you add
  HF_TOKEN:

x-worker: &worker
  <<: *hardened
  image: roost-worker:${ROOST_TAG:-local}
  pull_policy: never # built by worker-1
  depends_on:
    prepare-models: {condition: service_completed_successfully}
    coordinator: {condition: service_healthy}
  volumes: ["models:/var/lib/roost/models"]
  init: true # reaps the children of killed engine processes
  restart: unless-stopped
  stop_grace_period: 340s # 30 s to drain, up to 300 s with --keep-conversations, and time to exit
  mem_limit: 1g # the model memory budget, and Python processes for the worker and its models
  cpus: 1.0 # also each model's number of threads
  pids_limit: 256

x-sidecar: &sidecar
  <<: *hardened
  image: roost-gossip:${ROOST_TAG:-local}
  pull_policy: never # built by sidecar-1
  restart: unless-stopped
  stop_grace_period: 10s
  mem_limit: 128m
  cpus: 0.5
  pids_limit: 64

x-sidecar-environment: &sidecar-environment
  ROOST_GOSSIP_INSECURE: "true" # trusts this private network and this machine; see docs/security.md
  ROOST_GOSSIP_SEEDS: sidecar-1:7946,sidecar-2:7946

services:
  # Downloads the demo model from Hugging Face, derives 3 smaller ones, and writes them to the workers' volume.
  prepare-models:
    <<: *hardened
    image: roost-worker:${ROOST_TAG:-local}
    pull_policy: never # built by worker-1
    command: [prepare, smollm2-135m-instruct, smollm2-135m, smollm2-135m-q4_k_m, smollm2-135m-q4_0, smollm2-135m-q6_k]
    environment: [HF_ENDPOINT, HF_TOKEN] # passed through from your shell
    volumes: ["models:/var/lib/roost/models"]
    healthcheck: {disable: true}
    restart: "no"
    mem_limit: 2g
    cpus: 1.0
    pids_limit: 256

  coordinator:
    <<: *hardened
    image: roost-coordinator:${ROOST_TAG:-local}
    build:
      context: .
      args: {SERVICE: coordinator, COMPILED: "${ROOST_COMPILED:-false}", REVISION: "${ROOST_REVISION:-}"}
    ports: ["127.0.0.1:${ROOST_PORT:-9000}:9000", "127.0.0.1:${ROOST_CONSOLE_PORT:-9100}:9100"] # gRPC; web console and metrics
    environment:
      ROOST_COORDINATOR_INSECURE: "true" # trusts this private network and this machine; see docs/security.md
      ROOST_COORDINATOR_GATEWAY_CONSOLE: http://127.0.0.1:9180/console/ # the first gateway's console, which has the playground
      ROOST_COORDINATOR_DATABASE: ${ROOST_DATABASE:-/var/lib/roost/state/roost.db} # or a postgresql:// URL
      ROOST_COORDINATOR_STATE_DIR: /var/lib/roost/state
    volumes: ["database:/var/lib/roost/state"]
    restart: unless-stopped
    stop_grace_period: 10s
    mem_limit: 256m
    cpus: 1.0
    pids_limit: 128

  worker-1:
    <<: *worker
    build:
      context: .
      args: {SERVICE: worker, EXTRAS: llamacpp, REVISION: "${ROOST_REVISION:-}"}
    environment:
      <<: *worker-environment
      ROOST_WORKER_NODE_ID: worker-1
      ROOST_WORKER_SIDECAR: sidecar-1:7846
      ROOST_WORKER_PORT: 8001
      ROOST_WORKER_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_WORKER_1_PORT:-8001}
      ROOST_WORKER_PEER_ADDRESS: worker-1:8001
      ROOST_WORKER_METRICS_PORT: 9101
    ports: ["127.0.0.1:${ROOST_WORKER_1_PORT:-8001}:8001"]
    healthcheck: {test: [CMD, python, -m, roost.service.healthcheck, "127.0.0.1:8001"]}

  worker-2:
    <<: *worker
    environment:
      <<: *worker-environment
      ROOST_WORKER_NODE_ID: worker-2
      ROOST_WORKER_SIDECAR: sidecar-2:7846
      ROOST_WORKER_PORT: 8002
      ROOST_WORKER_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_WORKER_2_PORT:-8002}
      ROOST_WORKER_PEER_ADDRESS: worker-2:8002
      ROOST_WORKER_METRICS_PORT: 9102
    ports: ["127.0.0.1:${ROOST_WORKER_2_PORT:-8002}:8002"]
    healthcheck: {test: [CMD, python, -m, roost.service.healthcheck, "127.0.0.1:8002"]}

  worker-3:
    <<: *worker
    environment:
      <<: *worker-environment
      ROOST_WORKER_NODE_ID: worker-3
      ROOST_WORKER_SIDECAR: sidecar-3:7846
      ROOST_WORKER_PORT: 8003
      ROOST_WORKER_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_WORKER_3_PORT:-8003}
      ROOST_WORKER_PEER_ADDRESS: worker-3:8003
      ROOST_WORKER_METRICS_PORT: 9103
    ports: ["127.0.0.1:${ROOST_WORKER_3_PORT:-8003}:8003"]
    healthcheck: {test: [CMD, python, -m, roost.service.healthcheck, "127.0.0.1:8003"]}

  # Extra workers: docker compose up --scale worker=5. They advertise container addresses, which the host can also reach. They have no
  # sidecar, so while the coordinator is down, clients use only the 3 workers above.
  worker:
    <<: *worker
    deploy: {replicas: 0}
    environment: *worker-environment

  sidecar-1:
    <<: *sidecar
    build:
      context: .
      args: {SERVICE: gossip, COMPILED: "${ROOST_COMPILED:-false}", REVISION: "${ROOST_REVISION:-}"}
    environment:
      <<: *sidecar-environment
      ROOST_GOSSIP_NODE_ID: worker-1
      ROOST_GOSSIP_GRPC_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_SIDECAR_1_PORT:-7846}
      ROOST_GOSSIP_GRPC_PEER_ADDRESS: sidecar-1:7846
    ports: ["127.0.0.1:${ROOST_SIDECAR_1_PORT:-7846}:7846"]

  sidecar-2:
    <<: *sidecar
    environment:
      <<: *sidecar-environment
      ROOST_GOSSIP_NODE_ID: worker-2
      ROOST_GOSSIP_GRPC_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_SIDECAR_2_PORT:-7847}
      ROOST_GOSSIP_GRPC_PEER_ADDRESS: sidecar-2:7846
    ports: ["127.0.0.1:${ROOST_SIDECAR_2_PORT:-7847}:7846"]

  sidecar-3:
    <<: *sidecar
    environment:
      <<: *sidecar-environment
      ROOST_GOSSIP_NODE_ID: worker-3
      ROOST_GOSSIP_GRPC_ADVERTISE: ${ROOST_ADVERTISE_HOST:-127.0.0.1}:${ROOST_SIDECAR_3_PORT:-7848}
      ROOST_GOSSIP_GRPC_PEER_ADDRESS: sidecar-3:7846
    ports: ["127.0.0.1:${ROOST_SIDECAR_3_PORT:-7848}:7846"]

  # Two gateways share one port, so either can fail. They use the host network to reach the workers' advertised addresses.
  gateway:
    <<: *hardened
    image: roost-gateway:${ROOST_TAG:-local}
    build:
      context: .
      args: {SERVICE: gateway, COMPILED: "${ROOST_COMPILED:-false}", REVISION: "${ROOST_REVISION:-}"}
    network_mode: host
    deploy: {replicas: 2}
    environment:
      ROOST_GATEWAY_HOST: 127.0.0.1
      ROOST_GATEWAY_METRICS_HOST: 127.0.0.1
      ROOST_GATEWAY_SHARE_PORTS: "true"
      ROOST_GATEWAY_STATE_DIR: /var/lib/roost/state
      ROOST_GATEWAY_REQUIRE_KEYS: ${ROOST_REQUIRE_KEYS:-false}
      ROOST_GATEWAY_METRICS_TOKEN_FILE: /var/lib/roost/state/metrics.token # gateway-metrics needs it when keys are required
      ROOST_GATEWAY_HTTP_PORT: ${ROOST_HTTP_PORT:-8080}
      ROOST_GATEWAY_PORT: ${ROOST_GRPC_PORT:-9080}
      ROOST_GATEWAY_CLUSTER: "roost://127.0.0.1:${ROOST_PORT:-9000}/127.0.0.1:${ROOST_SIDECAR_1_PORT:-7846},127.0.0.1:${ROOST_SIDECAR_2_PORT:-7847},127.0.0.1:${ROOST_SIDECAR_3_PORT:-7848}"
    healthcheck: {test: [CMD, python, -m, roost.service.healthcheck, "127.0.0.1:${ROOST_GRPC_PORT:-9080}"]}
    volumes: ["gateways:/var/lib/roost/state"]
    depends_on:
      coordinator: {condition: service_healthy}
    restart: unless-stopped
    stop_grace_period: 1210s # covers the gateway's --drain-timeout; it exits as soon as its requests have finished
    mem_limit: 512m
    cpus: 1.0
    pids_limit: 128

  # Optional monitoring, with third-party images: `docker compose --profile observe up`.
  prometheus:
    <<: *hardened
    profiles: [observe]
    image: prom/prometheus:v3.5.3
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
      - --storage.tsdb.retention.size=1GB
      - --enable-feature=exemplar-storage # links gateway metrics to traces
      - --web.enable-remote-write-receiver # receives metrics from gateway-metrics
    ports: ["127.0.0.1:${ROOST_PROMETHEUS_PORT:-9090}:9090"]
    volumes:
      - ./deploy/prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
    healthcheck:
      test: [CMD, promtool, check, healthy, "--url=http://127.0.0.1:9090"]
      interval: 5s
      timeout: 30s
      start_period: 120s
      retries: 3
    depends_on:
      coordinator: {condition: service_healthy}
    restart: unless-stopped
    stop_grace_period: 20s
    mem_limit: 512m
    cpus: 0.5
    pids_limit: 128

  # Other containers cannot scrape the gateways on the host network, so this agent scrapes them and forwards the metrics.
  gateway-metrics:
    <<: *hardened
    profiles: [observe]
    image: prom/prometheus:v3.5.3
    network_mode: host
    user: "10001:10001" # the gateways' user, who owns their metrics token
    entrypoint: [sh, -c]
    command:
      - |
        sed "s/:9090/:$$PROMETHEUS_PORT/" /etc/prometheus/$$CONFIGURATION > /tmp/prometheus.yml &&
        exec prometheus --agent --config.file=/tmp/prometheus.yml --storage.agent.path=/tmp/agent \
          --enable-feature=exemplar-storage --web.listen-address=127.0.0.1:0
    environment:
      CONFIGURATION: prometheus.gateways.yml
      PROMETHEUS_PORT: ${ROOST_PROMETHEUS_PORT:-9090}
    volumes: ["./deploy/prometheus:/etc/prometheus:ro", "gateways:/gateways:ro"]
    depends_on:
      gateway: {condition: service_started}
    restart: unless-stopped
    stop_grace_period: 10s
    mem_limit: 256m
    cpus: 0.2
    pids_limit: 128

  grafana:
    <<: *hardened
    profiles: [observe]
    image: grafana/grafana:13.2.0
    environment:
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_AUTH_ANONYMOUS_ENABLED: "true" # anyone on this machine can view; only the administrator can edit
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
      GF_LOG_MODE: console
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_ADMIN_PASSWORD:-admin}
    ports: ["127.0.0.1:${ROOST_GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/dashboards:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    healthcheck:
      test: [CMD, wget, -q, --spider, "http://127.0.0.1:3000/api/health"]
      interval: 5s
      timeout: 30s
      start_period: 120s
      retries: 5
    depends_on:
      prometheus: {condition: service_healthy}
    restart: unless-stopped
    stop_grace_period: 20s
    mem_limit: 512m
    cpus: 0.5
    pids_limit: 256

  # `docker compose --profile observe --profile alert up` groups alerts and sends them as deploy/alertmanager/alertmanager.yml specifies.
  alertmanager:
    <<: *hardened
    profiles: [alert]
    image: prom/alertmanager:v0.33.1
    command:
      - --config.file=/etc/alertmanager/alertmanager.yml
      - --storage.path=/alertmanager
      - --cluster.listen-address= # disables clustering
    ports: ["127.0.0.1:${ROOST_ALERTMANAGER_PORT:-9093}:9093"]
    volumes:
      - ./deploy/alertmanager:/etc/alertmanager:ro
      - alertmanager:/alertmanager
    healthcheck:
      test: [CMD, amtool, "--alertmanager.url=http://127.0.0.1:9093", config, show]
      interval: 5s
      timeout: 4s
      start_period: 10s
      retries: 3
    restart: unless-stopped
    stop_grace_period: 10s
    mem_limit: 128m
    cpus: 0.2
    pids_limit: 64

  # `docker compose --profile load up load` generates traffic for more models than fit on one worker, to populate the dashboards. Rate,
  # concurrency and duration are limited. It uses the host network to reach the gateways.
  load:
    <<: *hardened
    profiles: [load]
    image: roost-client:${ROOST_TAG:-local}
    build:
      context: .
      args: {SERVICE: client}
    network_mode: host
    command:
      - traffic
      - --gateway=127.0.0.1:${ROOST_GRPC_PORT:-9080}
      - --models=${ROOST_LOAD_MODELS:-smollm2-135m,smollm2-135m-q4_k_m,smollm2-135m-q4_0,smollm2-135m-q6_k}
      - --rate=${ROOST_LOAD_RATE:-1}
      - --duration=${ROOST_LOAD_DURATION:-300}
      - --concurrency=${ROOST_LOAD_CONCURRENCY:-4}
      - --timeout=${ROOST_LOAD_TIMEOUT:-120}
    depends_on:
      gateway: {condition: service_healthy}
      worker-1: {condition: service_healthy}
      worker-2: {condition: service_healthy}
      worker-3: {condition: service_healthy}
    restart: "no"
    mem_limit: 256m
    cpus: 0.5
    pids_limit: 128

volumes:
  models:
  database:
  gateways:
  prometheus:
  grafana:
  alertmanager:
