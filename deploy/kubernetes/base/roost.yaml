# Generated from ../chart by `make kubernetes`: do not edit. Customise it with an overlay, or use the chart.
---
# Source: roost/templates/network.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: roost-inside
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: network
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: roost, app.kubernetes.io/instance: roost}
  policyTypes: [Ingress]
  ingress:
    - from: [{"podSelector":{"matchLabels":{"app.kubernetes.io/instance":"roost","app.kubernetes.io/name":"roost"}}}]
    - ports: [{port: 9100}, {port: 9101}, {port: 9201}, {port: 9180}] # metrics, which need a token
---
# Source: roost/templates/network.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: roost-gateway
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: network
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: roost
      app.kubernetes.io/instance: roost
      app.kubernetes.io/component: gateway
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8080}, {port: 9080}]

---
# Source: roost/templates/gateway.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: roost-gateway
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: roost
      app.kubernetes.io/instance: roost
      app.kubernetes.io/component: gateway

---
# Source: roost/templates/workers.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: roost-worker
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: worker
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: roost
      app.kubernetes.io/instance: roost
      app.kubernetes.io/component: worker

---
# Source: roost/templates/coordinator.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: roost-operator
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: coordinator
data:
  roost: |
    #!/bin/sh
    # Runs `roost` as an operator, against whichever coordinator leads.
    export ROOST_COORDINATOR=roost-coordinator-0.roost-coordinator.roost.svc.cluster.local:9000
    export ROOST_TLS_AUTHORITY=/operator-certificates/ca.crt ROOST_TLS_CERTIFICATE=/operator-certificates/tls.crt ROOST_TLS_KEY=/operator-certificates/tls.key
    exec roost "$@"

---
# Source: roost/templates/models.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: roost-models
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: models
data:
  models.toml: |
    [models.qwen-small]
    source = "hf:Qwen/Qwen2.5-0.5B-Instruct-GGUF/qwen2.5-0.5b-instruct-q4_k_m.gguf"
    size = "491MB"
    limits = { context_tokens = 8192, max_tokens = 2048, parallel = 4 }
    

---
# Source: roost/templates/coordinator.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: roost-coordinator
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: coordinator
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: "20Gi"}}
---
# Source: roost/templates/coordinator.yaml
apiVersion: v1
kind: Service
metadata:
  name: roost-coordinator
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: coordinator
spec:
  clusterIP: None # headless: clients call each pod directly
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: coordinator
  ports: [{name: grpc, port: 9000}]
---
# Source: roost/templates/gateway.yaml
apiVersion: v1
kind: Service
metadata:
  name: roost-gateway
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: gateway
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: gateway
  ports: [{name: http, port: 8080}, {name: grpc, port: 9080, appProtocol: kubernetes.io/h2c}]
---
# Source: roost/templates/workers.yaml
apiVersion: v1
kind: Service
metadata:
  name: roost-worker
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: worker
spec:
  clusterIP: None
  publishNotReadyAddresses: true # sidecars must find each other before any pod is ready
  selector:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: worker
  ports: [{name: grpc, port: 8001}, {name: scheduler, port: 7846}, {name: gossip, port: 7946, protocol: UDP}]
---
# Source: roost/templates/coordinator.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: roost-coordinator
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: coordinator
spec:
  replicas: 1
  serviceName: roost-coordinator
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: roost
      app.kubernetes.io/instance: roost
      app.kubernetes.io/component: coordinator
  template:
    metadata:
      labels:
        app.kubernetes.io/component: coordinator
        app.kubernetes.io/instance: roost
        app.kubernetes.io/name: roost
      annotations:
        kubectl.kubernetes.io/default-container: coordinator
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: certificates
          image: roost-coordinator:local
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command: [python, -m, roost.cli.pod_certificates]
          args:
            - --authority=/authority
            - --into=/certificates
            - "--trust-domain=roost"
            - "--name=roost-coordinator"
            - "--hosts=localhost,127.0.0.1,$(POD_IP),roost-coordinator,roost-coordinator.roost.svc.cluster.local,$(POD_NAME).roost-coordinator.roost.svc.cluster.local"
            - coordinator
            - operator
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 500m
              memory: 256Mi
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: roost-authority, mountPath: /authority, readOnly: true}
            - {name: coordinator-certificates, mountPath: /certificates/coordinator}
            - {name: operator-certificates, mountPath: /certificates/operator}
      containers:
        - name: coordinator
          image: roost-coordinator:local
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: ROOST_COORDINATOR_STATE_DIR
              value: /var/lib/roost/state
            - name: ROOST_COORDINATOR_DATABASE
              value: /var/lib/roost/state/roost.db
            - name: ROOST_COORDINATOR_MODELS
              value: /etc/roost/models.toml
            - name: ROOST_COORDINATOR_LOG_FORMAT
              value: json
            - name: ROOST_COORDINATOR_TRUST_DOMAIN
              value: roost
            - name: ROOST_COORDINATOR_METRICS_TOKEN_FILE
              value: /metrics-token/token
            - name: ROOST_COORDINATOR_TLS_CERTIFICATE
              value: /certificates/tls.crt
            - name: ROOST_COORDINATOR_TLS_KEY
              value: /certificates/tls.key
            - name: ROOST_COORDINATOR_TLS_AUTHORITY
              value: /certificates/ca.crt
          ports: [{name: grpc, containerPort: 9000}, {name: metrics, containerPort: 9100}]
          startupProbe:
            tcpSocket: {port: 9000}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            tcpSocket: {port: 9000}
            periodSeconds: 10
          readinessProbe:
            exec:
              command:
                - python
                - -m
                - roost.service.healthcheck
                - localhost:9000
                - --tls-authority=/certificates/ca.crt
                - --tls-certificate=/certificates/tls.crt
                - --tls-key=/certificates/tls.key
            timeoutSeconds: 20 # on a busy node, a response takes seconds, and so does starting Python
            periodSeconds: 5
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 500m
              memory: 256Mi
          volumeMounts:
            - {name: models, mountPath: /etc/roost, readOnly: true}
            - {name: operator, mountPath: /operator, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: state, mountPath: /var/lib/roost/state}
            - {name: coordinator-certificates, mountPath: /certificates, readOnly: true}
            - {name: metrics-token, mountPath: /metrics-token, readOnly: true}
            - {name: operator-certificates, mountPath: /operator-certificates, readOnly: true}
      volumes:
        - {name: models, configMap: {name: roost-models}}
        - {name: operator, configMap: {name: roost-operator, defaultMode: 0555}}
        - {name: tmp, emptyDir: {sizeLimit: 64Mi}} # a backup may pass through
        - {name: state, persistentVolumeClaim: {claimName: roost-coordinator}}
        - {name: metrics-token, secret: {secretName: "roost-credentials", items: [{key: metrics.token, path: token}], defaultMode: 0440}}
        - name: roost-authority
          secret:
            secretName: "roost-credentials"
            items: [{key: authority.pem, path: authority.pem}, {key: authority.key, path: authority.key}]
            defaultMode: 0440
        - name: coordinator-certificates
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: operator-certificates
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
---
# Source: roost/templates/gateway.yaml
apiVersion: apps/v1
kind: StatefulSet # so that a pod's successor gets its volume, and sends the usage records that are left there
metadata:
  name: roost-gateway
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: gateway
spec:
  replicas: 2
  serviceName: roost-gateway
  podManagementPolicy: Parallel
  minReadySeconds: 30 # until load balancers send requests to the new pod
  selector:
    matchLabels:
      app.kubernetes.io/name: roost
      app.kubernetes.io/instance: roost
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels:
        app.kubernetes.io/component: gateway
        app.kubernetes.io/instance: roost
        app.kubernetes.io/name: roost
      annotations:
        kubectl.kubernetes.io/default-container: gateway
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: roost
              app.kubernetes.io/instance: roost
              app.kubernetes.io/component: gateway
      terminationGracePeriodSeconds: 1250 # preStop, the drain, the hand-over of stored responses, and time to exit
      initContainers:
        - name: certificates
          image: roost-gateway:local
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command: [python, -m, roost.cli.pod_certificates]
          args:
            - --authority=/authority
            - --into=/certificates
            - "--trust-domain=roost"
            - "--name=roost-gateway"
            - "--hosts=localhost,127.0.0.1,$(POD_IP),roost-gateway,roost-gateway.roost.svc,roost-gateway.roost.svc.cluster.local"
            - gateway
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 256Mi
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: roost-authority, mountPath: /authority, readOnly: true}
            - {name: gateway-certificates, mountPath: /certificates/gateway}
      containers:
        - name: gateway
          image: roost-gateway:local
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: ROOST_GATEWAY_CLUSTER
              value: roost://roost-coordinator-0.roost-coordinator.roost.svc.cluster.local:9000/roost-worker-0.roost-worker.roost.svc.cluster.local:7846,roost-worker-1.roost-worker.roost.svc.cluster.local:7846,roost-worker-2.roost-worker.roost.svc.cluster.local:7846
            - name: ROOST_GATEWAY_DRAIN_TIMEOUT_S
              value: "1200"
            - name: ROOST_GATEWAY_LOG_FORMAT
              value: json
            - name: ROOST_GATEWAY_STATE_DIR
              value: /var/lib/roost/state
            - name: ROOST_GATEWAY_REQUIRE_KEYS
              value: "true"
            - name: ROOST_GATEWAY_TRUST_DOMAIN
              value: roost
            - name: ROOST_GATEWAY_METRICS_TOKEN_FILE
              value: /metrics-token/token
            - name: ROOST_GATEWAY_CLUSTER_AUTHORITY
              value: /certificates/ca.crt
            - name: ROOST_GATEWAY_CLUSTER_CERTIFICATE
              value: /certificates/tls.crt
            - name: ROOST_GATEWAY_CLUSTER_KEY
              value: /certificates/tls.key
          ports: [{name: http, containerPort: 8080}, {name: grpc, containerPort: 9080}, {name: metrics, containerPort: 9180}]
          startupProbe:
            tcpSocket: {port: 9080}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            tcpSocket: {port: 9080}
            periodSeconds: 10
          readinessProbe:
            grpc: {port: 9080, service: roost.Ready}
            timeoutSeconds: 20 # on a busy node, a response takes seconds, and so does starting Python
            periodSeconds: 5
          lifecycle:
            preStop: {exec: {command: [sh, -c, 'touch "${TMPDIR:-/tmp}/roost-rollout"; sleep 5']}}
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 256Mi
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: state, mountPath: /var/lib/roost/state}
            - {name: spool, mountPath: /var/lib/roost/state/spool}
            - {name: gateway-certificates, mountPath: /certificates, readOnly: true}
            - {name: metrics-token, mountPath: /metrics-token, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {sizeLimit: 64Mi}}
        - {name: state, emptyDir: {sizeLimit: 256Mi}} # the copy of the keys ends with the pod, or one that is scaled up again could accept revoked keys
        - {name: metrics-token, secret: {secretName: "roost-credentials", items: [{key: metrics.token, path: token}], defaultMode: 0440}}
        - name: roost-authority
          secret:
            secretName: "roost-credentials"
            items: [{key: authority.pem, path: authority.pem}, {key: authority.key, path: authority.key}]
            defaultMode: 0440
        - name: gateway-certificates
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
  volumeClaimTemplates:
    - metadata: {name: spool}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "1Gi"}}
---
# Source: roost/templates/workers.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: roost-worker
  labels:
    app.kubernetes.io/name: roost
    app.kubernetes.io/instance: roost
    app.kubernetes.io/component: worker
spec:
  replicas: 3
  serviceName: roost-worker
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: roost
      app.kubernetes.io/instance: roost
      app.kubernetes.io/component: worker
  template:
    metadata:
      labels:
        app.kubernetes.io/component: worker
        app.kubernetes.io/instance: roost
        app.kubernetes.io/name: roost
      annotations:
        kubectl.kubernetes.io/default-container: worker
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 2715 # the replacements, the drain, up to 300 s with --keep-conversations, and time to exit
      initContainers:
        - name: certificates
          image: roost-gossip:local
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          command: [python, -m, roost.cli.pod_certificates]
          args:
            - --authority=/authority
            - --into=/certificates
            - "--trust-domain=roost"
            - "--name=$(POD_NAME)"
            - "--hosts=localhost,127.0.0.1,$(POD_IP),$(POD_NAME).roost-worker.roost.svc.cluster.local"
            - worker
            - sidecar
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 100m
              memory: 96Mi
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: roost-authority, mountPath: /authority, readOnly: true}
            - {name: worker-certificates, mountPath: /certificates/worker}
            - {name: sidecar-certificates, mountPath: /certificates/sidecar}
        - name: sidecar
          restartPolicy: Always # native sidecar: starts before the worker and stops after it
          image: roost-gossip:local
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: ROOST_GOSSIP_NODE_ID
              value: $(POD_NAME)
            - name: ROOST_GOSSIP_ADVERTISE
              value: $(POD_IP)
            - name: ROOST_GOSSIP_GRPC_ADVERTISE
              value: $(POD_IP)
            - name: ROOST_GOSSIP_SEEDS
              value: roost-worker-0.roost-worker.roost.svc.cluster.local:7946,roost-worker-1.roost-worker.roost.svc.cluster.local:7946,roost-worker-2.roost-worker.roost.svc.cluster.local:7946
            - name: ROOST_GOSSIP_CLUSTER
              value: roost
            - name: ROOST_GOSSIP_MODELS
              value: /etc/roost/models.toml
            - name: ROOST_GOSSIP_LOG_FORMAT
              value: json
            - name: ROOST_GOSSIP_TRUST_DOMAIN
              value: roost
            - name: ROOST_GOSSIP_METRICS_TOKEN_FILE
              value: /metrics-token/token
            - name: ROOST_GOSSIP_TLS_CERTIFICATE
              value: /certificates/tls.crt
            - name: ROOST_GOSSIP_TLS_KEY
              value: /certificates/tls.key
            - name: ROOST_GOSSIP_TLS_AUTHORITY
              value: /certificates/ca.crt
            - name: ROOST_GOSSIP_PEER_TLS_AUTHORITY
              value: /certificates/ca.crt
            - name: ROOST_GOSSIP_KEY_FILE
              value: /gossip-keys/gossip.keys
          ports:
            - {name: scheduler, containerPort: 7846}
            - {name: gossip, containerPort: 7946, protocol: UDP}
            - {name: gossip-tcp, containerPort: 7946}
            - {name: sidecar-metrics, containerPort: 9201}
          startupProbe:
            tcpSocket: {port: 7846}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            tcpSocket: {port: 7846}
            periodSeconds: 10
          readinessProbe:
            exec:
              command:
                - python
                - -m
                - roost.service.healthcheck
                - localhost:7846
                - --tls-authority=/certificates/ca.crt
                - --tls-certificate=/certificates/tls.crt
                - --tls-key=/certificates/tls.key
            timeoutSeconds: 20 # on a busy node, a response takes seconds, and so does starting Python
            periodSeconds: 5
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 100m
              memory: 96Mi
          volumeMounts:
            - {name: catalogue, mountPath: /etc/roost, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: gossip-keys, mountPath: /gossip-keys, readOnly: true}
            - {name: sidecar-certificates, mountPath: /certificates, readOnly: true}
            - {name: metrics-token, mountPath: /metrics-token, readOnly: true}
      containers:
        - name: worker
          image: roost-worker:local
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: HOME
              value: /var/lib/roost/models
            - name: ROOST_WORKER_NODE_ID
              value: $(POD_NAME)
            - name: ROOST_WORKER_ADVERTISE
              value: $(POD_IP)
            - name: ROOST_WORKER_COORDINATOR_HOST
              value: roost-coordinator-0.roost-coordinator.roost.svc.cluster.local
            - name: ROOST_WORKER_SIDECAR
              value: 127.0.0.1:7846
            - name: ROOST_WORKER_MODELS
              value: /etc/roost/models.toml
            - name: ROOST_WORKER_STATE_DIR
              value: /var/lib/roost/models/.state
            - name: ROOST_WORKER_SLOTS
              value: "0"
            - name: ROOST_WORKER_THREADS
              value: "2"
            - name: ROOST_WORKER_LOG_FORMAT
              value: json
            - name: ROOST_WORKER_TRUST_DOMAIN
              value: roost
            - name: ROOST_WORKER_METRICS_TOKEN_FILE
              value: /metrics-token/token
            - name: ROOST_WORKER_TLS_CERTIFICATE
              value: /certificates/tls.crt
            - name: ROOST_WORKER_TLS_KEY
              value: /certificates/tls.key
            - name: ROOST_WORKER_TLS_AUTHORITY
              value: /certificates/ca.crt
            - name: ROOST_WORKER_COORDINATOR_TLS_AUTHORITY
              value: /certificates/ca.crt
            - name: ROOST_WORKER_SIDECAR_TLS_AUTHORITY
              value: /certificates/ca.crt
          ports: [{name: grpc, containerPort: 8001}, {name: metrics, containerPort: 9101}]
          startupProbe:
            tcpSocket: {port: 8001}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            tcpSocket: {port: 8001}
            periodSeconds: 10
          readinessProbe:
            exec:
              command:
                - python
                - -m
                - roost.service.healthcheck
                - localhost:8001
                - --service=roost.Ready
                - --tls-authority=/certificates/ca.crt
                - --tls-certificate=/certificates/tls.crt
                - --tls-key=/certificates/tls.key
            timeoutSeconds: 20 # on a busy node, a response takes seconds, and so does starting Python
            periodSeconds: 5
          lifecycle:
            preStop: {exec: {command: [sh, -c, 'touch "${TMPDIR:-/tmp}/roost-rollout"; sleep 0']}}
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "2"
              memory: 4Gi
          volumeMounts:
            - {name: files, mountPath: /var/lib/roost/models}
            - {name: catalogue, mountPath: /etc/roost, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: worker-certificates, mountPath: /certificates, readOnly: true}
            - {name: metrics-token, mountPath: /metrics-token, readOnly: true}
      volumes:
        - {name: catalogue, configMap: {name: roost-models}}
        - {name: tmp, emptyDir: {sizeLimit: 256Mi}}
        - name: gossip-keys
          secret: {secretName: "roost-credentials", items: [{key: gossip.keys, path: gossip.keys}], defaultMode: 0440}
        - {name: metrics-token, secret: {secretName: "roost-credentials", items: [{key: metrics.token, path: token}], defaultMode: 0440}}
        - name: roost-authority
          secret:
            secretName: "roost-credentials"
            items: [{key: authority.pem, path: authority.pem}, {key: authority.key, path: authority.key}]
            defaultMode: 0440
        - name: worker-certificates
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
        - name: sidecar-certificates
          emptyDir: {medium: Memory, sizeLimit: 1Mi}
  volumeClaimTemplates:
    - metadata: {name: files}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "50Gi"}}
