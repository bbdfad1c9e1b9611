# Run a model server in each worker pod. A proxy sends requests to the servers directly, with Roost's gateway as the InferencePool's
# endpoint picker. The proxy must support the Gateway API Inference Extension; its Gateway is named inference-gateway here.
# The proxy calls the picker and the servers without a key, so this overlay declines keys: every pod that reaches them can use the model.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base, pool.yaml]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: roost-gateway}
      spec:
        template:
          spec:
            containers:
              - name: gateway
                env: [{name: ROOST_GATEWAY_REQUIRE_KEYS, value: "false"}, {name: ROOST_GATEWAY_OWNER_ONLY, value: "true"}]
  - target: {kind: ConfigMap, name: roost-models}
    patch: |
      - op: replace
        path: /data/models.toml
        value: |
          [models.chat]
          engine = "openai"
          source = "http://127.0.0.1:8000/v1#chat"
          limits = { parallel = 4 }
  - target: {kind: StatefulSet, name: roost-worker}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: ROOST_WORKER_HTTP_ADDRESS, value: "$(POD_IP):8000"}}
      - op: add
        path: /spec/template/spec/containers/-
        value: # or any other OpenAI-compatible server
          name: server
          image: ghcr.io/ggml-org/llama.cpp:server
          args: [--hf-repo, "Qwen/Qwen3-0.6B-GGUF:Q8_0", --alias, chat, --host, 0.0.0.0, --port, "8000", --parallel, "4"]
          env: [{name: LLAMA_CACHE, value: /var/lib/roost/models}]
          ports: [{name: http, containerPort: 8000}]
          startupProbe: {httpGet: {path: /health, port: 8000}, periodSeconds: 5, failureThreshold: 360} # the first start downloads the model
          livenessProbe: {httpGet: {path: /health, port: 8000}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /health, port: 8000}, periodSeconds: 5, timeoutSeconds: 5}
          resources: {requests: {cpu: "2", memory: 3Gi}, limits: {memory: 3Gi}}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: files, mountPath: /var/lib/roost/models}, {name: tmp, mountPath: /tmp}]
