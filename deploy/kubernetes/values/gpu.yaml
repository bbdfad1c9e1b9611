# One GPU per worker. The worker image needs a GPU build of llama.cpp; see docs/models.md.
models: |
  [models.chat-large]
  source = "hf:Qwen/Qwen2.5-7B-Instruct-GGUF/qwen2.5-7b-instruct-q4_k_m.gguf"
  size = "4.7GB"
  limits = { context_tokens = 16384, max_tokens = 4096, parallel = 8 }
  options = { n_gpu_layers = 99, flash_attn = "on" }
workers:
  slots: 8
  memory: 20GB # GPU memory
  resources: {requests: {cpu: "4", memory: 16Gi}, limits: {memory: 16Gi, nvidia.com/gpu: 1}}
  tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
