# No coordinator: each sidecar schedules from its own view. See docs/gossip.md.
coordinator: {enabled: false}
