# The cluster with authentication: certificates on every port, encrypted gossip, and tokens at the gateway.
#
#     docker compose -f docker-compose.secure.yml up --build --detach --wait
#     docker compose -f docker-compose.secure.yml cp certificates:/issued/user/. certs     # your client credentials
#
# See docs/operate/security.md for the next steps. All other settings come from docker-compose.yml.
name: roost

include:
  - path:
      - docker-compose.yml
      - deploy/docker/secure.yml
    env_file: deploy/docker/secure.env
