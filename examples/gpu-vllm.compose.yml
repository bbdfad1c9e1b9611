# Serve with vLLM instead of llama.cpp. The worker runs in vLLM's own image, and starts one vLLM process per loaded model:
#
#     docker compose -f docker-compose.yml -f docker-compose.gpu.yml -f examples/gpu-vllm.compose.yml up --build --detach --wait
#
# vLLM's image uses CUDA 13, which needs NVIDIA's driver 580. For driver 575, set VLLM_TAG to a tag that ends with -cu129.
# This image has never been built or run.
x-catalogue: &catalogue
  type: bind
  source: ${ROOST_GPU_MODELS:-./examples/gpu-vllm.toml}
  target: /catalogue/models.toml
  read_only: true
  bind: {create_host_path: false}

services:
  worker-1:
    image: ${ROOST_REGISTRY:-}${ROOST_REGISTRY:+/}roost-worker:${ROOST_TAG:-0.7.0}-vllm
    build: !override
      context: .
      dockerfile: deploy/docker/vllm.Dockerfile
      args: [VLLM_TAG, HTTP_PROXY, HTTPS_PROXY, ALL_PROXY, NO_PROXY, http_proxy, https_proxy, all_proxy, no_proxy]
    volumes: [*catalogue]
    tmpfs: !override ["/tmp:size=2g,mode=1777,exec"] # vLLM compiles kernels and loads them
    shm_size: 4g # for tensor parallelism

  coordinator:
    volumes: [*catalogue]

  sidecar-1:
    volumes: [*catalogue]
