# A minimal setup for trying Roost: one worker and one gateway.
workers:
  count: 1
  resources: {requests: {cpu: 500m, memory: 2Gi}, limits: {memory: 2Gi}}
  storage: 5Gi
gateway: {replicas: 1, mostReplicas: 1}
