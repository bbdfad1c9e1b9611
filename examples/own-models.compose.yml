# Run the Compose cluster with your own models instead of the demo models:
#
#     roost models add chat --source path:/my-models/chat.gguf --models my-models/models.toml
#     docker compose -f docker-compose.yml -f examples/own-models.compose.yml up
#
# The folder (ROOST_MODELS_FOLDER) holds models.toml and any files that it references as path:/my-models/... Downloads are kept in the
# `models` volume. Changes to models.toml are reloaded while the cluster runs.
x-models: &models
  type: bind
  source: ${ROOST_MODELS_FOLDER:-./my-models}
  target: /my-models
  read_only: true
  bind: {create_host_path: false}

x-worker: &worker
  environment:
    ROOST_WORKER_MODELS: /my-models/models.toml
    ROOST_WORKER_MEMORY: ${ROOST_WORKER_MEMORY:-4GB}
  volumes: [*models, "models:/var/lib/roost/models"]
  depends_on: !override
    coordinator: {condition: service_healthy}
  mem_limit: ${ROOST_WORKER_LIMIT:-5g} # the model memory budget, plus at least 300 MB for processes and requests

services:
  prepare-models:
    profiles: [demo]

  coordinator:
    environment: {ROOST_COORDINATOR_MODELS: /my-models/models.toml}
    volumes: [*models]

  worker-1: *worker
  worker-2: *worker
  worker-3: *worker
  worker: *worker
