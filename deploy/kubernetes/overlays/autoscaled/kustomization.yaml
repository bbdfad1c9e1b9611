# Autoscale workers with demand. Requires KEDA, and a Prometheus that scrapes the coordinator.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base, workers.yaml]
patches:
  - target: {kind: StatefulSet, name: roost-worker}
    patch: |
      - {op: remove, path: /spec/replicas}
