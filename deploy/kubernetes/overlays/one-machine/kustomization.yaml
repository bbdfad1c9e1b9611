# A minimal setup for trying Roost: one worker and one gateway.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
replicas:
  - {name: roost-worker, count: 1}
  - {name: roost-gateway, count: 1}
patches:
  - target: {kind: StatefulSet, name: roost-worker}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: {requests: {cpu: 500m, memory: 2Gi}, limits: {memory: 2Gi}}}
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 5Gi}
