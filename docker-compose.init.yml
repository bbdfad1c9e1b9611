# The secure cluster, which the workers of other machines can join with docker-compose.join.yml. With ROOST_ADVERTISE_HOST in .env:
#
#     docker compose -f docker-compose.init.yml up --detach --wait
#     docker compose -f docker-compose.init.yml exec enrolment roost join-token create
#
# See docs/deploy/machines.md. All other settings come from docker-compose.yml.
name: roost

include:
  - path:
      - docker-compose.yml
      - deploy/docker/secure.yml
      - deploy/docker/init.yml
    env_file: deploy/docker/secure.env
