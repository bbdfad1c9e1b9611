apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: roost-worker, namespace: roost}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: roost-worker}
  minReplicaCount: 1
  maxReplicaCount: 8
  pollingInterval: 15
  advanced:
    horizontalPodAutoscalerConfig:
      behavior: # remove one worker at a time, because its streams migrate to the remaining workers
        scaleDown: {stabilizationWindowSeconds: 120, policies: [{type: Pods, value: 1, periodSeconds: 120}]}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        query: max(roost_workers_wanted)
        threshold: "1" # the metric is a number of workers
