# One worker that joins the cluster of another machine, which runs docker-compose.init.yml or `roost init`.
# With ROOST_JOIN in .env:
#
#     docker compose -f docker-compose.join.yml up --detach --wait
#
# See docs/deploy/machines.md. All other settings come from docker-compose.yml.
name: roost-join

include:
  - path:
      - docker-compose.yml
      - deploy/docker/join.yml
