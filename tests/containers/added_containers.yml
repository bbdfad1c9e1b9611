# A user's override, with the containers of test_added_containers.py.
x-added: &added
  image: roost-gateway:${ROOST_TAG}
  pull_policy: never
  init: true
  healthcheck: {test: [CMD, "true"], interval: 3s}

x-soon: &soon
  healthcheck: {interval: 3s, retries: 100} # an old engine waits a whole interval before the first check

services:
  neighbour:
    <<: *added
    entrypoint: [sleep, infinity]
    environment: {ROOST_PEER_NETWORK: "true"}

  outside:
    <<: *added
    entrypoint: [python, /my-models/outside_server.py]
    volumes: ["./my-models:/my-models:ro"]

  prepare-models: {profiles: [download]} # it fails at the proxy, which `up --wait` would report

  alertmanager: *soon
  alertmanager-proxy: *soon
  coordinator: *soon
  gateway: *soon
  prometheus: *soon
  prometheus-proxy: *soon
  ready: *soon
  sidecar-1: *soon
  worker-1: *soon
