# A Roost worker inside vLLM's own image, which has the CUDA libraries and compilers that vLLM needs. Build it from the repository's root:
#
#     docker build --file deploy/docker/vllm.Dockerfile --tag roost-worker:vllm .
ARG VLLM_TAG=v0.36.0
FROM vllm/vllm-openai:${VLLM_TAG}
USER 0
# Roost gets its own Python and virtual environment, because vLLM's Python is older and their pins conflict.
COPY . /opt/roost-source
RUN bash /opt/roost-source/deploy/docker/build-shell.sh 'uv venv --quiet --python python3 /tmp/tools && \
    uv pip install --quiet --python /tmp/tools/bin/python --no-cache --constraint /opt/roost-source/constraints.txt uv && \
    UV_PYTHON_INSTALL_DIR=/opt/roost-python /tmp/tools/bin/uv venv --quiet --no-cache --python 3.15 /opt/roost && \
    /tmp/tools/bin/uv pip install --quiet --python /opt/roost/bin/python --no-cache --compile-bytecode --constraint /opt/roost-source/constraints.txt \
    "/opt/roost-source[cli,traces,worker]"' && \
    rm -rf /tmp/tools && \
    groupadd --gid 10001 roost && \
    useradd --uid 10001 --gid roost --no-log-init --no-create-home --home-dir /var/lib/roost/models --shell /usr/sbin/nologin roost && \
    install --directory --owner roost --group roost /var/lib/roost/models
# vLLM keeps its downloads and compiled kernels under HOME, which is the models volume.
ENV PATH=/opt/roost/bin:$PATH \
    HOME=/var/lib/roost/models \
    PYTHONUNBUFFERED=1 \
    ROOST_MODELS_DIR=/var/lib/roost/models \
    ROOST_WORKER_HOST=0.0.0.0 \
    ROOST_WORKER_METRICS_HOST=0.0.0.0
USER 10001:10001
WORKDIR /var/lib/roost
EXPOSE 8001 9101
HEALTHCHECK --interval=5s --timeout=30s --start-period=120s --retries=3 \
    CMD ["python", "-m", "roost.service.healthcheck", "127.0.0.1:8001"]
ENTRYPOINT ["python", "-m", "roost.worker"]
