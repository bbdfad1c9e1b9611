# Moves the cluster of the file before it to this machine's NVIDIA GPUs. Needs the NVIDIA Container Toolkit and driver 570; see docs/deploy/compose.md.
# docker-compose.nvidia.yml is the default cluster with this file.
#
#     docker compose -f docker-compose.yml -f docker-compose.gpu.yml up --build --detach --wait
#     docker compose -f docker-compose.yml -f docker-compose.gpu.yml exec worker-1 roost doctor --gpu
#
# One worker manages all GPUs, so the other workers are turned off.
# ROOST_GPU_MODELS is the catalogue file. Models are downloaded into the `models` volume on first use.
# To serve with vLLM, add `-f examples/gpu-vllm.compose.yml`.
x-catalogue: &catalogue
  type: bind
  source: ${ROOST_GPU_MODELS:-./examples/gpu.toml}
  target: /catalogue/models.toml
  read_only: true
  bind: {create_host_path: false}

x-opened: &opened
  open-clone: {condition: service_completed_successfully}

x-off: &off
  profiles: [cpu]

services:
  worker-1:
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-worker:${ROOST_TAG:-0.7.0}-cuda
    build:
      tags: !override ["roost-worker:${ROOST_TAG:-local}-cuda"]
      args: {EXTRAS: "cli,llamacpp", GPU: cuda}
    environment:
      ROOST_WORKER_MEMORY: "0" # no total limit: models get the GPUs and the RAM below
      ROOST_WORKER_HOST_MEMORY: ${ROOST_WORKER_HOST_MEMORY:-${ROOST_WORKER_MEMORY:-shared}}
    volumes: [*catalogue]
    depends_on: *opened
    deploy:
      resources:
        reservations:
          devices: [{driver: nvidia, count: all, capabilities: [gpu]}]

  coordinator:
    volumes: [*catalogue]
    depends_on: *opened

  sidecar-1:
    environment: {ROOST_GOSSIP_SEEDS: ""} # it is the only sidecar
    volumes: [*catalogue]
    depends_on: *opened

  gateway:
    command: !reset null # in the gossip cluster, it names the other sidecars

  ready:
    environment: {HAS_BUILTIN_MODEL: "", HAS_GPU_FILE: "true"}
    volumes: [*catalogue]

  check-settings:
    volumes: [*catalogue]

  prometheus:
    volumes: ["./deploy/docker/workers/targets-1.yml:/etc/workers.yml:ro"]

  prepare-models: *off
  worker-2: *off
  worker-3: *off
  worker: *off
  sidecar-2: *off
  sidecar-3: *off
  pod-2: &no-pod # of the gossip cluster; it needs an image, since the other clusters lack this service
    <<: *off
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-gossip:${ROOST_TAG:-0.7.0}
    pull_policy: never
    deploy: {replicas: 0}
  pod-3: *no-pod
