"""Built-in launch settings (presets) for well-known model servers such as vLLM. `preset = "NAME"` in models.toml selects one."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS

BATCHING_PARALLEL: Final = 64  # concurrent requests for a server with continuous batching
# Weights that are not in the page cache: 21.8 GiB took 18 s in vllm-project/vllm#44881, and 12.7 GiB 25 s in vllm-project/vllm#38820.
READ_BYTES_PER_S: Final = 1.0e9
PATH_KEY_FLAG: Final = "--request-path"  # whisper.cpp has neither a socket nor a key, so its routes get a prefix that cannot be guessed
TRANSCRIPTIONS: Final = "/v1/audio/transcriptions"


@dataclass(frozen=True, slots=True, kw_only=True)
class AdapterEndpoints:
    """The API with which one kind of model server loads and unloads LoRA adapters at run time.

    - `args`, `env`: the launch arguments and environment variables that enable the API.
    - `field`: the request body field that selects an adapter.
    - `routes`: the HTTP paths known to support that field, or None for all paths.
    - `ranks`: the only values that the server accepts as its highest rank, in ascending order; empty if it accepts any.
    """

    args: str
    load_path: str
    unload_path: str
    field: str
    env: tuple[tuple[str, str], ...] = ()
    routes: frozenset[str] | None = None
    ranks: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Preset:
    """Default launch settings for one kind of model server, such as vLLM. Strings may contain placeholders such as `{port}`.

    - `command`: the program and its arguments, separated by spaces. `context_args` are added if the entry has a context length.
    - `socket_args`: make the server listen on a Unix socket; empty if it cannot. Otherwise it gets `port_args`.
    - `needs_relay`: the server has neither a socket nor a key, so it runs behind `private_network.py`.
    - `default_args`; `fit_context_args` without a context length; `cpu_args` on the CPU: added unless the entry's `args` name a
      `--config` file, which they would override.
    - `priority_args`: make the server's queue read a request's priority. `tool_args`: followed by the name of the model's tool parser.
    - `slot_args`: added so that the worker can save and restore conversations, unless the entry changes the server's slots itself.
    - `shared_cache_env`: set if the slots share one KV cache.
    - `gpu_args`: added if the model runs on GPUs. With `can_split`, a model that is too large for one GPU gets several.
    - `thread_variables`: set to the model's CPU threads, for a server that has no flag for them, unless the user has set them.
    - `sleep_endpoints`: names the server's sleep and wake endpoints in `SERVER_ENDPOINTS`. `sleep_args` and `sleep_env` enable them.
    - `plugin_args`: make the server sleep through vllm/plugin/roost_sleep.py.
    - `adapters`: how the server loads LoRA adapters; None if it cannot.
    - `served_name`: the model name that the server expects in requests.
    - `pinned_file`: replaces `{file}` for a hub repository with a revision.
    - `routes`: the paths that the server serves; None if that depends on the model.
    - `context_tokens`, `parallel`: the defaults of the entry's limits.
    - `needs_gguf`: a hub repository is converted to GGUF. Other servers get the repository's name and download it themselves.
    - `start_s`: the typical seconds from launch until ready, without reading the weights. A measured load time replaces the estimate.
    - `data_flags`: the flags that a distributed entry may have in `args`. One that ends with = takes a value. None may name a file or code.
    - `needs_separate_values`: the server rejects `--flag=value`, so it gets such an argument as 2 words.
    - `retired_flags`: flags that only older versions accept, each with the variables that replace it in both old and new versions.
    - `runs_model_code`: the server imports code that a model's files name, with no flag to prevent it. No distributed entry is mere data.
    - `probe`: the program that shows that the server is installed, if it is not the command's.
    - `install`: how to get the program, for the error when it is missing.
    """

    command: str = ""
    socket_args: str = ""
    port_args: str = "--host {host} --port {port}"
    needs_relay: bool = False
    context_args: str = ""
    default_args: str = ""
    fit_context_args: str = ""
    cpu_args: str = ""
    priority_args: str = ""
    tool_args: str = ""
    slot_args: str = ""
    shared_cache_env: Mapping[str, str] = field(default_factory=dict)
    gpu_args: str = ""
    can_split: bool = False
    env: Mapping[str, str] = field(default_factory=dict)
    thread_variables: tuple[str, ...] = ()
    sleep_endpoints: str = ""
    sleep_args: str = ""
    sleep_env: Mapping[str, str] = field(default_factory=dict)
    plugin_args: str = ""
    adapters: AdapterEndpoints | None = None
    ready_path: str = "/health"
    served_name: str = "{name}"
    pinned_file: str = "{file}"
    routes: frozenset[str] | None = None
    context_tokens: int = 0
    parallel: int = 16
    needs_gguf: bool = False
    start_s: float = 1.0
    data_flags: str = ""
    needs_separate_values: bool = False
    retired_flags: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    runs_model_code: bool = False
    probe: str = ""
    install: str = "install it"


NO_PRESET: Final = Preset()
PRESETS: Final[Mapping[str, Preset]] = {
    "llama.cpp": Preset(
        command="llama-server --model {file} --alias {name} --parallel {parallel} --threads {threads} --jinja --no-warmup",
        socket_args="--host {socket}",
        context_args="--ctx-size {total_context}",
        slot_args="--slot-save-path {slot_folder}",
        shared_cache_env={"LLAMA_ARG_KV_UNIFIED": "1"},
        gpu_args="--n-gpu-layers {gpu_layers} --tensor-split {gpu_split}",
        # The prompt cache in host memory would grow by up to 8 GiB. Versions that lack a variable ignore it, unlike a flag.
        env={"LLAMA_API_KEY": "{key}", "LLAMA_ARG_CACHE_RAM": "0", "LLAMA_ARG_FIT": "off"},
        context_tokens=DEFAULT_CONTEXT_TOKENS,
        parallel=4,
        needs_gguf=True,
        start_s=1.0,  # a whole load of an 8-bit model takes under 3 s in ggml-org/llama.cpp#8323
        data_flags="--batch-size= --ubatch-size= --cache-type-k= --cache-type-v= --flash-attn= --ctx-checkpoints= --n-cpu-moe= --cpu-moe "
        "--embeddings --reranking --pooling= --reasoning-format= --reasoning-budget= --rope-scaling= --rope-scale= --swa-full --no-mmap "
        "--temp= --top-k= --top-p= --min-p= --repeat-penalty= --presence-penalty= --load-mode= "
        "-b= -ub= -ctk= -ctv= -fa= -ctxcp= -ncmoe= -cmoe -lm=",
        needs_separate_values=True,
        retired_flags={"--no-mmap": {"LLAMA_ARG_NO_MMAP": "1", "LLAMA_ARG_LOAD_MODE": "none"}},
        install="install llama.cpp",
    ),
    "sglang": Preset(
        command="python3 -m sglang.launch_server --model-path {file} --revision {revision} "
        "--served-model-name {name} --enable-cache-report --enable-metrics",
        priority_args="--enable-priority-scheduling --default-priority-value 0",
        tool_args="--tool-call-parser",
        context_args="--context-length {context}",
        default_args="--max-running-requests {parallel}",
        gpu_args="--tp-size {gpus} --mem-fraction-static {gpu_fraction}",
        can_split=True,
        adapters=AdapterEndpoints(
            args="--enable-lora --lora-target-modules all --max-lora-rank {max_lora_rank} --max-loras-per-batch {batch_adapters}",
            load_path="/load_lora_adapter",
            unload_path="/unload_lora_adapter",
            field="lora_path",
            routes=frozenset({"/v1/chat/completions", "/v1/completions"}),
        ),
        sleep_endpoints="sglang",
        sleep_args="--enable-memory-saver --enable-weights-cpu-backup",  # without the backup it wakes with random weights
        parallel=BATCHING_PARALLEL,
        # 1-2 minutes with the weights in sgl-project/sglang#509. Like vLLM, it imports PyTorch in several processes and captures graphs.
        start_s=55.0,
        runs_model_code=True,  # `auto_map` in config.json, for an architecture that it lacks or with a ModelOpt quantization
        probe="sglang",
        install="install SGLang",
    ),
    "transformers": Preset(
        command="transformers serve {file}",
        socket_args="--host {socket}",  # see python_site/sitecustomize.py
        context_args="--max-model-len {context}",
        served_name="{file}",
        pinned_file="{file}@{revision}",
        thread_variables=("OMP_NUM_THREADS",),
        parallel=1,
        # Extrapolated: importing PyTorch and transformers takes 3 s in agentic-os-org/ANOLISA#303, and PyTorch alone 20 s on a cold
        # container in AUTOMATIC1111/stable-diffusion-webui#14308.
        start_s=10.0,
        data_flags="--dtype= --quantization= --continuous-batching",
        install='pip install "transformers[serving]" torch',
    ),
    "vllm": Preset(
        command="vllm serve {file} --revision {revision} --served-model-name {name} --enable-prompt-tokens-details",
        socket_args="--uds {socket}",
        context_args="--max-model-len {context}",
        default_args="--max-num-seqs {parallel}",
        fit_context_args="--max-model-len -1",
        priority_args="--scheduling-policy priority",
        tool_args="--enable-auto-tool-choice --tool-call-parser",
        cpu_args="--gpu-memory-utilization {cpu_fraction}",
        gpu_args="--tensor-parallel-size {gpus} --gpu-memory-utilization {gpu_fraction}",
        can_split=True,
        env={"VLLM_API_KEY": "{key}"},
        adapters=AdapterEndpoints(
            args="--enable-lora --max-lora-rank {max_lora_rank} --max-loras {batch_adapters} --max-cpu-loras {max_adapters}",
            load_path="/v1/load_lora_adapter",
            unload_path="/v1/unload_lora_adapter",
            field="model",
            env=(("VLLM_ALLOW_RUNTIME_LORA_UPDATING", "True"),),
            ranks=(1, 8, 16, 32, 64, 128, 256, 320, 512),
        ),
        sleep_endpoints="vllm-sleep",
        sleep_args="--enable-sleep-mode",
        sleep_env={"VLLM_SERVER_DEV_MODE": "1"},
        plugin_args="--sleep-mode-backend roost --worker-extension-cls roost_sleep.WorkerExtension",
        parallel=BATCHING_PARALLEL,
        # 59 s until the first response for 3.4 GiB of weights, with a warm compile cache, in vllm-project/vllm#20264.
        # Under Roost, vLLM 0.32 took 30-104 s to start models of up to 135M parameters on a busy CPU.
        start_s=55.0,
        data_flags="--tool-call-parser= --enable-auto-tool-choice --reasoning-parser= --quantization= --dtype= --kv-cache-dtype= "
        "--max-num-batched-tokens= --enforce-eager --enable-prefix-caching --no-enable-prefix-caching --enable-prompt-tokens-details "
        "--tokenizer-mode= --runner= --cpu-offload-gb= --enable-expert-parallel --seed= --scheduling-policy= "
        "--language-model-only --max-num-seqs= --max-model-len= --no-enable-auto-tool-choice --tensor-parallel-size= -tp= "
        "--pipeline-parallel-size= -pp= --data-parallel-size= -dp=",
        install="pip install vllm",
    ),
    "whisper.cpp": Preset(
        command=f"whisper-server --model {{file}} --threads {{threads}} --language auto --inference-path {TRANSCRIPTIONS}",
        port_args=f"--host {{host}} --port {{port}} {PATH_KEY_FLAG} /{{key}}",
        needs_relay=True,
        routes=frozenset({TRANSCRIPTIONS}),
        parallel=1,
        start_s=0.5,  # loading 464 MB takes 0.3 s in all in ggml-org/whisper.cpp#456; the rest is for the process and its first probe
        data_flags="--language= --beam-size= --translate",
        needs_separate_values=True,
        install="install whisper.cpp",
    ),
}
