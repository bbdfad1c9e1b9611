# One vLLM process per model, started by the worker on its NVIDIA GPU; see docs/models/vllm.md. Not run against vLLM.
# Build the image from deploy/docker/vllm.Dockerfile, push it, and put its name in `workers.image`. For gated models:
#     kubectl --namespace roost create secret generic roost-hub --from-file=token
models: |
  [models.qwen3-small]
  preset = "vllm"
  source = "hf:Qwen/Qwen3-0.6B"
  size = "5GB"
  limits = { context_tokens = 4096 }
workers:
  image: roost-worker:vllm
  resources: {requests: {cpu: "4", memory: 32Gi}, limits: {memory: 32Gi, nvidia.com/gpu: 1}}
  tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
  env: [{name: HF_TOKEN, valueFrom: {secretKeyRef: {name: roost-hub, key: token, optional: true}}}]
  storage: 200Gi
  tmpSize: 2Gi # vLLM compiles kernels there
  sharedMemory: 4Gi
