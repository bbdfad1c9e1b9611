# No coordinator: each sidecar schedules from its own view. See docs/internals/gossip.md.
coordinator: {enabled: false}
