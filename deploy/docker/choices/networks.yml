# The networks of each role. The first three are those with keys required.
services:
  member:
    extends: &image {file: images.yml, service: "image${ROOST_REGISTRY:+-from-registry}"}
    networks: [cluster, default]
    environment: &trusted
      ROOST_TRUSTED_NETWORK: 0-${COMPOSE_PROJECT_NAME}-cluster

  private:
    extends: *image
    networks: [cluster]
    environment: *trusted

  monitor:
    extends: *image
    networks: [monitoring]

  open: # without keys, the host and the user's containers may also run requests past the gateway
    extends: *image
    networks: [cluster, default]
    environment:
      <<: *trusted
      ROOST_COORDINATOR_OWNER_ONLY: "false"
      ROOST_GOSSIP_OWNER_ONLY: "false"
      ROOST_WORKER_OWNER_ONLY: "false"

  open-monitor:
    extends: *image
    networks: [cluster, default, monitoring]
    extra_hosts: ["prometheus-private:0.0.0.0", "alertmanager-private:0.0.0.0"] # so each listens on all its networks
