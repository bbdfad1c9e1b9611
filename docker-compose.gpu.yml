# Run the Compose cluster on this machine's NVIDIA GPUs. Needs the NVIDIA Container Toolkit and Compose 2.24.4; see docs/gpus.md.
#
#     docker compose -f docker-compose.yml -f docker-compose.gpu.yml up --build --detach --wait
#     docker compose -f docker-compose.yml -f docker-compose.gpu.yml exec worker-1 roost doctor --gpu
#
# One worker manages all GPUs, so the other workers are turned off; the `observe` profile's Prometheus lists them as down.
# ROOST_GPU_MODELS is the catalogue file. Models are downloaded into the `models` volume on first use.
# To serve with vLLM, add `-f examples/gpu-vllm.compose.yml`.
x-catalogue: &catalogue
  type: bind
  source: ${ROOST_GPU_MODELS:-./examples/gpu.toml}
  target: /etc/roost/models.toml
  read_only: true
  bind: {create_host_path: false}

x-cluster: &cluster "roost://127.0.0.1:${ROOST_PORT:-9000}/127.0.0.1:${ROOST_SIDECAR_1_PORT:-7846}"

x-off: &off
  profiles: [cpu]

services:
  worker-1:
    image: roost-worker:${ROOST_TAG:-local}-cuda
    build:
      args: {EXTRAS: "cli,llamacpp", GPU: cuda}
    environment:
      ROOST_WORKER_MODELS: /etc/roost/models.toml
      ROOST_WORKER_MEMORY: "0" # no total limit: models get the GPUs and 60% of mem_limit
      ROOST_WORKER_LOAD_TIMEOUT_S: "1800" # a first load includes the download
      HF_ENDPOINT: # passed through from your shell
      HF_TOKEN:
    volumes: [*catalogue, "models:/var/lib/roost/models"]
    depends_on: !override
      coordinator: {condition: service_healthy}
    mem_limit: ${ROOST_WORKER_LIMIT:-16g} # RAM only
    cpus: !reset null
    pids_limit: 4096
    deploy:
      resources:
        reservations:
          devices: [{driver: nvidia, count: all, capabilities: [gpu]}]

  coordinator:
    environment: {ROOST_COORDINATOR_MODELS: /etc/roost/models.toml}
    volumes: [*catalogue]

  sidecar-1:
    environment: {ROOST_GOSSIP_MODELS: /etc/roost/models.toml, ROOST_GOSSIP_SEEDS: "sidecar-1:7946"}
    volumes: [*catalogue]

  gateway:
    environment: {ROOST_GATEWAY_CLUSTER: *cluster}

  prepare-models: *off
  worker-2: *off
  worker-3: *off
  worker: *off
  sidecar-2: *off
  sidecar-3: *off
  load: !reset null # it requests the demo models
