# One NVIDIA GPU per worker. Build the roost-worker image with `--build-arg GPU=cuda`; see docs/models/gpus.md.
# `workers.memory` stays empty, so models get the whole GPU and 60% of the container's memory limit.
models: |
  [models.chat-large]
  source = "hf:Qwen/Qwen3-8B-GGUF/Qwen3-8B-Q4_K_M.gguf"
  size = "5.1GB"
  limits = { context_tokens = 8192, max_tokens = 4096, parallel = 8 }
  options = { flash_attn = "on", cache_type_k = "q8_0", cache_type_v = "q8_0" }
workers:
  resources: {requests: {cpu: "4", memory: 16Gi}, limits: {memory: 16Gi, nvidia.com/gpu: 1}}
  tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
