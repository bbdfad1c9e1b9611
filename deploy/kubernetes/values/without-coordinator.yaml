# No coordinator: each sidecar schedules from its own view. See docs/internals/gossip.md.
# There is no database for API keys then, so clients use tokens, over TLS:
#     roost token client first --file tokens
#     kubectl --namespace roost create secret generic roost-tokens --from-file=tokens
coordinator: {enabled: false}
gateway: {tokens: roost-tokens}
