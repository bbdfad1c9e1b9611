# The cluster with 2 gateways, and 3 coordinators that elect a leader through 3 etcd members. It survives the loss of one of each.
#
#     docker compose -f docker-compose.replicated.yml up
#     export ROOST_COORDINATOR="127.0.0.1:9000 127.0.0.1:9001 127.0.0.1:9002"     # clients find the leader
#
# All other settings come from docker-compose.yml.
name: roost

include:
  - path:
      - docker-compose.yml
      - deploy/docker/replicated.yml
