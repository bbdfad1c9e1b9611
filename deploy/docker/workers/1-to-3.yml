# Which workers and sidecars run for each value of ROOST_WORKERS. Compose has no conditions, so docker-compose.yml looks them up here.
services:
  worker-2-if-ROOST_WORKERS-is-1: {deploy: {replicas: 0}}
  worker-3-if-ROOST_WORKERS-is-1: {deploy: {replicas: 0}}
  worker-2-if-ROOST_WORKERS-is-2: {deploy: {replicas: 1}}
  worker-3-if-ROOST_WORKERS-is-2: {deploy: {replicas: 0}}
  worker-2-if-ROOST_WORKERS-is-3: {deploy: {replicas: 1}}
  worker-3-if-ROOST_WORKERS-is-3: {deploy: {replicas: 1}}
  sidecar-1-if-ROOST_WORKERS-is-1: {command: [--seeds=]} # it would wait for itself
  sidecar-1-if-ROOST_WORKERS-is-2: {}
  sidecar-1-if-ROOST_WORKERS-is-3: {}
  gossip-gateway-if-ROOST_WORKERS-is-1: {}
  gossip-gateway-if-ROOST_WORKERS-is-2: {command: ["--cluster=roost:///sidecar-1:7846,sidecar-2:7846"]}
  gossip-gateway-if-ROOST_WORKERS-is-3: {command: ["--cluster=roost:///sidecar-1:7846,sidecar-2:7846,sidecar-3:7846"]}
  # Compose rejects the network of a pod that does not run, even for a service that does not run either.
  in-pod-2-if-ROOST_WORKERS-is-1: {network_mode: none}
  in-pod-3-if-ROOST_WORKERS-is-1: {network_mode: none}
  in-pod-2-if-ROOST_WORKERS-is-2: {network_mode: "service:pod-2"}
  in-pod-3-if-ROOST_WORKERS-is-2: {network_mode: none}
  in-pod-2-if-ROOST_WORKERS-is-3: {network_mode: "service:pod-2"}
  in-pod-3-if-ROOST_WORKERS-is-3: {network_mode: "service:pod-3"}
