# What each service extends. The containers that a user adds are on the network `default`, and those on `cluster` trust each other.
services:
  client: # stays on `default`
    extends: {file: images.yml, service: "image${ROOST_REGISTRY:+-from-registry}"}

  member: # on both networks: it can call the user's containers, and checks its own callers
    extends:
      file: member.yml
      service: &keys ROOST_REQUIRE_KEYS-must-be-true-or-false.is-${IS_SECURE_CLUSTER:-${ROOST_REQUIRE_KEYS:-${ROOST_GATEWAY_REQUIRE_KEYS:-${ROOST_LISTEN:+true}}}}

  private: # with keys, it is only on `cluster`
    extends: {file: private.yml, service: *keys}

  monitor: # with keys, it listens only on `monitoring`
    extends: {file: monitor.yml, service: *keys}
