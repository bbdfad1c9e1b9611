"""The child process that runs llama.cpp's server. Only the llama-server engine starts it.

It listens on a private Unix socket, or else on loopback, and requires an API key that the worker generates. It exits when stdin closes.
"""

import contextlib
import json
import os
import sys
import zlib
from typing import Final, NoReturn

from roost.cluster.fingerprints import CPU_TYPE
from roost.worker.engines.gguf.cpu_features import cpu_fingerprint
from roost.worker.engines.gguf.cuda_runtime import load_cuda_runtime
from roost.worker.engines.process.child_pipe import Pipe
from roost.worker.engines.process.file_lending import borrow_files
from roost.worker.engines.process.frames import Message, get_int, get_str
from roost.worker.engines.process.step_timer import StepTimer

load_cuda_runtime()

import xllamacpp  # noqa: E402 - it may need that runtime

from roost.worker.engines.llama_server.devices import count_gpus  # noqa: E402
from roost.worker.engines.llama_server.measure import measure  # noqa: E402
from roost.worker.engines.llama_server.trial import try_model  # noqa: E402

HOST = "127.0.0.1"
# On a CPU, a dense model's prefill barely gains from larger batches, and each batch delays the other requests.
THREAD_BATCH_TOKENS: Final = 128


def with_cpu_batch_size(command: Message) -> Message:
    """Return the model's load settings, with a smaller prefill batch size if that is allowed and the model runs on a few CPU cores."""
    if not command["may_shrink_batch"] or (command["n_gpu_layers"] and has_gpu()):
        return command
    tokens = min(get_int(command, "batch_tokens"), THREAD_BATCH_TOKENS * get_int(command, "threads"))
    return {**command, "batch_tokens": max(tokens, get_int(command, "parallel"))}


def parameters_of(command: Message) -> xllamacpp.CommonParams:
    """Build llama.cpp's server parameters from the worker's message that names the model to load and its settings.

    Each departure from llama-server's defaults has a row in docs/reference/llama-cpp.md, which the parity test checks.
    """
    parallel, threads, layers = get_int(command, "parallel"), get_int(command, "threads"), get_int(command, "n_gpu_layers")
    parameters = xllamacpp.CommonParams()
    parameters.model.path = get_str(command, "path")
    parameters.mmproj.path, parameters.mmproj_use_gpu = get_str(command, "mmproj"), layers != 0
    parameters.hostnames, parameters.port, parameters.api_keys = [str(command.get("socket") or HOST)], 0, [get_str(command, "key")]
    parameters.ui, parameters.endpoint_slots, parameters.slot_save_path = False, True, get_str(command, "slot_folder")
    parameters.n_parallel = parallel
    parameters.n_ctx = int(str(command.get("cache_tokens", 0))) or parallel * get_int(command, "context_tokens")
    # The slots share the cache, and the worker keeps them from filling it. A saved KV cache fits a server with any number of slots.
    parameters.kv_unified, parameters.kv_unified_per_slot = True, get_int(command, "context_tokens")
    parameters.n_ubatch = get_int(command, "batch_tokens")
    parameters.cpuparams.n_threads, parameters.cpuparams_batch.n_threads = threads, int(str(command.get("prefill_threads", threads)))
    parameters.n_gpu_layers = layers
    if layers and (split := [float(weight) for weight in get_str(command, "split").split(",") if weight]):
        parameters.tensor_split = split + [0.0] * (len(parameters.tensor_split) - len(split))
        if sum(split) == 1:
            parameters.split_mode, parameters.main_gpu = xllamacpp.llama_split_mode.LLAMA_SPLIT_MODE_NONE, split.index(1)
    if host_override := str(command.get("host_override", "")):
        parameters.tensor_buft_overrides = host_override
    parameters.fit_params = layers < 0 and has_gpu()  # probes how many layers fit on the GPU; as slow as a load
    parameters.flash_attn_type = getattr(xllamacpp.llama_flash_attn_type, f"LLAMA_FLASH_ATTN_TYPE_{_FLASH[get_str(command, 'flash_attn')]}")
    parameters.cache_type_k = cache_type(get_str(command, "cache_type_k"))
    parameters.cache_type_v = cache_type(get_str(command, "cache_type_v"))
    parameters.cache_ram_mib = 0  # it would use memory outside the budget
    parameters.n_ctx_checkpoints = get_int(command, "checkpoints")  # only sliding-window and recurrent models make any
    parameters.checkpoint_min_step = get_int(command, "checkpoint_spacing")
    if command.get("is_exact"):  # the batches must be the same with and without embeddings
        parameters.n_batch = parameters.n_ubatch
    pooling = get_str(command, "pooling")
    if command["embeds"]:  # the server then computes embeddings only for the batches that need them
        parameters.embedding, parameters.n_batch = True, parameters.n_ubatch
        parameters.pooling_type = getattr(xllamacpp.llama_pooling_type, f"LLAMA_POOLING_TYPE_{(pooling or 'last').upper()}")
    parameters.default_template_kwargs = {"preserve_reasoning": "true"}  # a default that llama-server sets while it parses its flags
    # At any other scale, a request that names no adapter would get all of them.
    parameters.lora_adapters = [xllamacpp.CommonAdapterLoraInfo(path, 0.0) for path in json.loads(str(command.get("adapters", "[]")))]
    parameters.warmup = False
    parameters.use_jinja, parameters.chat_template = True, get_str(command, "chat_template")
    _set_speculation(parameters, command)
    return parameters


def _set_speculation(parameters: xllamacpp.CommonParams, command: Message) -> None:
    path, mode = str(command.get("draft", "")), str(command.get("speculative", ""))
    is_draft_model = bool(path) and not mode.startswith("draft-")  # otherwise the file is that mode's head
    if names := [name for name in (mode, "draft-simple" if is_draft_model else "") if name]:
        kinds = xllamacpp.common_speculative_type
        parameters.speculative.types = [getattr(kinds, f"COMMON_SPECULATIVE_TYPE_{name.upper().replace('-', '_')}") for name in names]
    draft = parameters.speculative.draft
    if command.get("draft_tokens"):
        draft.n_max = get_int(command, "draft_tokens")
    if not path:
        return
    draft.mparams.path = path
    draft.n_gpu_layers = -1 if parameters.n_gpu_layers else 0
    if parameters.tensor_split[0] and any(parameters.tensor_split[1:]):  # it is counted on the first GPU
        draft.devices = str(list_gpus()[0]["name"])


_FLASH = {"auto": "AUTO", "on": "ENABLED", "off": "DISABLED"}


def cache_type(name: str) -> xllamacpp.ggml_type:
    """Return the ggml type for a KV cache type name."""
    return getattr(xllamacpp.ggml_type, f"GGML_TYPE_{name.upper()}")


def has_gpu() -> bool:
    """Return whether llama.cpp detects a GPU."""
    return count_gpus(with_unified=True) > 0


def list_gpus() -> list[dict[str, object]]:
    """Return the GPUs that llama.cpp detects, with their memory. `is_unified` means that a GPU shares the host's memory."""
    kinds = xllamacpp.ggml_backend_dev_type
    return [
        {
            "name": device["name"],
            "description": device["description"],
            "total": device["memory_total"],
            "free": device["memory_free"],
            "is_unified": device["type"] == kinds.GGML_BACKEND_DEVICE_TYPE_IGPU or sys.platform == "darwin",
        }
        for device in xllamacpp.get_device_info()
        if device["type"] in (kinds.GGML_BACKEND_DEVICE_TYPE_GPU, kinds.GGML_BACKEND_DEVICE_TYPE_IGPU)
    ]


def fingerprint_of(command: Message) -> str:
    """Build a string of the engine version and settings that affect output, to check whether two workers would generate the same text."""
    named = (
        "batch_tokens",
        "context_tokens",
        "threads",
        "n_gpu_layers",
        "flash_attn",
        "cache_type_k",
        "cache_type_v",
        "pooling",
    )
    parts = {"engine": "llama-server", "xllamacpp": xllamacpp.__version__, "kv_cache": "unified", CPU_TYPE: cpu_fingerprint()}
    parts |= {name: str(command[name]) for name in named}
    if command.get("grows_context"):  # unused context changes no token, so replicas with caches of other sizes are alike
        parts["context_tokens"] = "grows"
    if command.get("is_exact"):
        parts |= {"exact": "true", "chat_template": f"{zlib.crc32(get_str(command, 'chat_template').encode()):08x}"}
    return ";".join(f"{name}={value}" for name, value in parts.items())


def _check_gpus(command: Message) -> None:
    """Raise RuntimeError if llama.cpp lacks a GPU of the recipe. It would put those layers in RAM that is not reserved, and say nothing."""
    planned = int(str(command.get("planned_gpus", 0)))
    if planned and (found := count_gpus(with_unified=False)) < planned:
        raise RuntimeError(f"llama.cpp finds {found} of the {planned} GPUs that were planned")


def _check_sizes(command: Message, pipe: Pipe) -> tuple[list[tuple[int, int, int]], bool]:
    """Return llama.cpp's sizes for the load if the worker has set limits for them, and whether they keep to those."""
    if not (limits := json.loads(str(command.get("size_limits", "[]")))):
        return [], True

    def fail() -> NoReturn:
        pipe.send({"is": "load_failed", "why": "llama.cpp cannot load the model"})
        os._exit(1)

    sizes = measure(parameters_of(command), fail, is_speculative=bool(command["draft"] or command["speculative"]))
    if len(sizes) != len(limits):  # llama.cpp has other devices than the recipe, such as a GPU that shares the host's memory
        return [], True
    return sizes, all(sum(own) <= limit for own, limit in zip(sizes, limits, strict=True))


def main() -> int:
    """Run the llama-server child process: load the model that the worker asks for, and serve it until stdin closes.

    It may first be asked for the list or the number of GPUs, as a spare is. It may also be asked to try a model instead of serving it.
    """
    pipe = Pipe()
    with contextlib.suppress(EOFError, BrokenPipeError):
        command = pipe.receive()
        while command["do"] in ("list_gpus", "count_gpus"):
            answer = list_gpus() if command["do"] == "list_gpus" else count_gpus(with_unified=bool(command["with_unified"]))
            pipe.send({"gpus": json.dumps(answer)})
            command = pipe.receive()
        if command["do"] == "try":
            pipe.send(try_model(command))
            os._exit(0)
        steps = StepTimer()
        try:
            _check_gpus(command)
            steps.end("driver_s")
            command = with_cpu_batch_size(command)
            sizes, is_within_limits = _check_sizes(command, pipe)
            steps.end("size_check_s")
            if not is_within_limits:
                pipe.send({"is": "load_failed", "sizes": json.dumps(sizes)})
                return 1
            server = xllamacpp.Server(parameters_of(command))
            steps.end("llama_cpp_s")
        except (ValueError, RuntimeError, OSError, MemoryError) as error:
            pipe.send({"is": "load_failed", "why": str(error)})
            return 1
        gpu_count = count_gpus(with_unified=True) if command["n_gpu_layers"] else 0
        ready = {"is": "ready", "address": server.listening_address, "fingerprint": fingerprint_of(command)}
        ready["steps"] = json.dumps(steps.seconds)
        pipe.send({**ready, "borrowed_path": borrow_files(), "sizes": json.dumps(sizes), "gpu_count": gpu_count})
        while True:
            pipe.receive()  # the worker sends no further messages
    os._exit(0)  # a normal exit would wait for running requests


if __name__ == "__main__":
    sys.exit(main())
