# The cluster without a coordinator: each worker has a gossip sidecar that schedules from its own view.
#
#     docker compose -f docker-compose.gossip.yml up
#     export ROOST_COORDINATOR="127.0.0.1:7846 127.0.0.1:7847 127.0.0.1:7848"     # any sidecar will do
#
# All other settings come from docker-compose.yml.
name: roost

include:
  - path:
      - docker-compose.yml
      - deploy/docker/gossip.yml
