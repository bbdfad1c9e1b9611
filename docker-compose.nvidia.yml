# The cluster on this machine's NVIDIA GPUs, as a single file. Put this line in .env, and run `docker compose up`:
#
#     COMPOSE_FILE=docker-compose.nvidia.yml
#
# See docs/deploy/compose.md. All other settings come from docker-compose.yml.
name: roost

include:
  - path:
      - docker-compose.yml
      - docker-compose.gpu.yml
