"""Build a model server's command line and environment from its models.toml entry, by filling in placeholders such as `{port}`."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from roost.cluster.model_spec import COMMAND, GpuSetup, ModelSpec
from roost.cluster.models.gpu_flags import parallel_flags_of
from roost.cluster.models.hub_pin import is_commit
from roost.cluster.models.preset_args import stated_names
from roost.cluster.models.sources import hub_file, is_hub_repository
from roost.worker.engines.command.presets import NO_PRESET, PRESETS, Preset
from roost.worker.engines.command.python_site.sitecustomize import KEY_FLAG, KEY_VARIABLE
from roost.worker.engines.gguf.settings import checkpoint_spacing_of, checkpoints_of, host_override
from roost.worker.engines.server_flags import adds_priorities, has_flag, stated_fraction

DEFAULT_HOST: Final = "127.0.0.1"
SAME_FRACTION: Final = 0.002  # two shares of a GPU that differ by less are the same
PLACEHOLDERS: Final = (
    "host",
    "port",
    "socket",
    "name",
    "file",
    "revision",
    "devices",
    "gpus",
    "gpu_fraction",
    "cpu_fraction",
    "gpu_layers",
    "gpu_split",
    "key",
    "threads",
    "parallel",
    "context",
    "total_context",
    "max_adapters",
    "batch_adapters",
    "max_lora_rank",
    "slot_folder",
    "brace",
)

# Other braces, as in JSON, Jinja or "${VARIABLE}", stay as they are. "{{port}}" is left alone too. "{brace}" is a literal "{".
_PLACEHOLDER: Final = re.compile(r"(?<![{$])\{([a-z_]+)\}")
_ENV: Final = "env."
# Every `command` gets these, because a wrapper script or an image does not show which server it starts.
_KEY_VARIABLES: Final = ("LLAMA_API_KEY", "VLLM_API_KEY")
_ADDRESS_FLAGS: Final = ("--host", "--port", "--uds")
_SHARED_REVISION_FLAGS: Final = ("--hf-config-path", "--tokenizer-path")  # the server asks their repositories for the model's revision
_CONTAINER_TOOLS: Final = ("docker", "podman", "nerdctl")
_AMD_VARIABLES: Final = ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES")
_SLOT_FLAGS: Final = frozenset(
    {"--slot-save-path", "--parallel", "-np", "--kv-unified", "-kvu", "--embedding", "--embeddings", "--reranking", "--rerank"}
)
_CACHE_FLAGS: Final = frozenset({"-c", "--ctx-size", "--no-kv-unified", "-no-kvu", "--kv-unified-per-slot", "--context-shift"})
_REMOTE_WORKERS: Final = re.compile(r"[-_]backend[ =]ray\b|-dpb[ =]ray\b|--use-ray|--nnodes|--data[-_]parallel[-_]size[-_]local|--rpc\b")
_INFERENCE_ROUTE: Final = re.compile(r"/v[12]/|/(classify|pooling|invocations|generate|encode)$")
# A --config file may set the others, and the command line would override it.
_OWN_SLEEP_FLAGS: Final = ("--sleep-mode-backend", "--sleep-mode-offload-cudagraph", "--worker-extension-cls", "--worker-cls", "--config")
_JOINED_VALUE: Final = re.compile(r"--?[a-z][\w-]*=")
_BATCH_FLAG: Final = re.compile(r" (?:--max[-_]num[-_]seqs|--max-running-requests)[ =](\d{1,9})(?= |$)")  # vLLM's and SGLang's
_COPIES_FLAG: Final = re.compile(r" (?:--data[-_]parallel[-_]size|--dp-size|-dp)[ =]")  # each copy has a batch of its own


@dataclass(frozen=True, slots=True)
class CommandLine:
    """How to run a server. `env` is added to what it inherits, and `served_name` is the model's name in requests to the server."""

    command: tuple[str, ...]
    stop_command: tuple[str, ...]
    env: Mapping[str, str]
    ready_path: str
    served_name: str

    def placeholders(self) -> Iterator[tuple[str, str]]:
        """Yield (models.toml key, placeholder name) for each placeholder that is not filled in yet."""
        texts = {
            "command": self.command,
            "stop_command": self.stop_command,
            "options.env": self.env.values(),
            "options.ready_path": (self.ready_path,),
            "options.served_name": (self.served_name,),
        }
        return ((key, name) for key, words in texts.items() for word in words for name in _PLACEHOLDER.findall(word))

    def uses(self, placeholder: str) -> bool:
        """Return whether a placeholder such as "port" is still to be filled in."""
        return any(name == placeholder for _, name in self.placeholders())

    def filled(self, values: Mapping[str, str]) -> CommandLine:
        """Return the command line with placeholders such as `{port}` replaced from `values`.

        Values are inserted literally: they are neither split at spaces nor expanded again.
        """

        def fill(text: str) -> str:
            return _PLACEHOLDER.sub(lambda found: "{" if found[1] == "brace" else values[found[1]], text)

        env = {name: fill(value) for name, value in self.env.items()}
        return CommandLine(
            tuple(map(fill, self.command)), tuple(map(fill, self.stop_command)), env, fill(self.ready_path), fill(self.served_name)
        )


def escape_placeholders(text: str) -> str:
    """Escape `text` so that placeholder substitution, as of `{port}`, leaves it unchanged."""
    return _PLACEHOLDER.sub(r"{brace}\1}", text)


def host_of(spec: ModelSpec) -> str:
    """Return the address on which the model's server listens."""
    return str(spec.options.get("host", DEFAULT_HOST))


def root_url_of(spec: ModelSpec, port: int) -> str:
    """Return the URL at which the worker reaches the model's server. One that listens on all addresses is reached on loopback."""
    host = {"0.0.0.0": DEFAULT_HOST, "::": "::1"}.get(host_of(spec), host_of(spec))  # noqa: S104
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def preset_of(spec: ModelSpec) -> Preset:
    """Return the built-in launch settings (preset) that the model's configuration selects, such as vLLM's, or generic defaults."""
    return PRESETS.get(spec.preset, NO_PRESET)


def server_kind(spec: ModelSpec) -> str:
    """Return "vllm", "sglang" or "transformers" if the model's preset or command starts that server, and otherwise ""."""
    words = [word.rpartition("/")[2].partition(".")[0] for word in spec.command[:3]]  # as in "python -m sglang.launch_server"
    return next((kind for kind in ("vllm", "sglang", "transformers") if kind == spec.preset or kind in words), "")


def reserves_gpu_memory(spec: ModelSpec) -> bool:
    """Return whether the model server's launch settings give it a fixed share of GPU memory (`{gpu_fraction}`), as vLLM's do."""
    return any(name == "gpu_fraction" for _, name in template_of(replace(spec, gpu_setup=GpuSetup(devices=("0",)))).placeholders())


def counts_free_memory(spec: ModelSpec) -> bool:
    """Return whether the model's server is SGLang, whose share of a GPU is of the memory that is free at its start, not of the total."""
    return any("--mem-fraction-static" in word for word in (preset_of(spec).gpu_args, *spec.command, *spec.args))


def reserves_ram(spec: ModelSpec) -> bool:
    """Return whether the model server's launch settings give it a fixed share of RAM (`{cpu_fraction}`) when it runs on the CPU."""
    return any(name == "cpu_fraction" for _, name in template_of(replace(spec, gpu_setup=None)).placeholders())


def batch_size(spec: ModelSpec, line: CommandLine) -> int:
    """Return how many requests to send at once: `limits.parallel`, or fewer if the server's command line makes its batch smaller."""
    text = " ".join(line.command)
    stated = [] if _COPIES_FLAG.search(text) else _BATCH_FLAG.findall(text)
    return max(1, min(spec.max_parallel, int(stated[-1]))) if stated else spec.max_parallel


def wants_sleep(spec: ModelSpec) -> bool:
    """Return whether the model's server sleeps where it has GPUs.

    Sleep opens vLLM's development routes, which take no key. So without `options.sleep`, nobody but the worker may be able to call them.
    """
    if "sleep" in spec.options:
        return bool(spec.options["sleep"])
    forwards_other_routes = not all(map(_INFERENCE_ROUTE.match, spec.extra_routes))
    has_declined = has_flag(spec.args, "--no-enable-sleep-mode")
    return bool(preset_of(spec).sleep_endpoints) and not (needs_port(spec) or forwards_other_routes or has_declined)


def sleeps(spec: ModelSpec) -> bool:
    """Return whether the model's server starts with sleep mode enabled, which requires GPUs with their own memory."""
    return bool(spec.gpu_setup and spec.gpu_setup.devices and not spec.gpu_setup.is_unified) and wants_sleep(spec)


def can_use_plugin(spec: ModelSpec) -> bool:
    """Return whether all of a server's processes can import Roost's sleep plug-in, and its entry leaves the way it sleeps to Roost."""
    if not (preset_of(spec).plugin_args and sleeps(spec)) or spec.command or has_remote_workers(spec):
        return False
    return not has_flag(spec.args, *_OWN_SLEEP_FLAGS)


def has_managed_slots(spec: ModelSpec) -> bool:
    """Return whether the worker chooses the server's slots and saves them. A server in a container could not reach the slot folder."""
    flags = {word.partition("=")[0] for word in spec.args}
    return bool(preset_of(spec).slot_args and spec.source) and not (spec.command or spec.stop_command or flags & _SLOT_FLAGS)


def can_share_cache(spec: ModelSpec) -> bool:
    """Return whether the server's slots may share one KV cache: the worker admits their requests, and the entry leaves the size to it."""
    flags = {word.partition("=")[0] for word in spec.args}
    has_own_setting = bool(flags & _CACHE_FLAGS) or any(f"{_ENV}{name}" in spec.options for name in preset_of(spec).shared_cache_env)
    return has_managed_slots(spec) and not has_own_setting


def uses_store(spec: ModelSpec) -> bool:
    """Return whether the worker supplies the model's files to the server that it launches, rather than the server downloading them."""
    return spec.engine == COMMAND and bool(spec.source) and (preset_of(spec).needs_gguf or not is_hub_repository(spec.source))


def _checkpoint_environment(spec: ModelSpec) -> Mapping[str, str]:
    if not preset_of(spec).slot_args:  # it is not llama.cpp
        return {}
    count, spacing = checkpoints_of(spec), checkpoint_spacing_of(spec)
    return {"LLAMA_ARG_CTX_CHECKPOINTS": str(count), "LLAMA_ARG_CHECKPOINT_MIN_SPACING_NT": str(spacing)}


def template_of(spec: ModelSpec) -> CommandLine:
    """Build a server's command line from the model's configuration and its preset (built-in defaults), leaving placeholders unfilled."""
    preset, options = preset_of(spec), spec.options
    sleep_env = preset.sleep_env if sleeps(spec) else {}
    cache_env = preset.shared_cache_env if spec.cache_tokens else {}
    lora_env = preset.adapters.env if spec.has_adapters and preset.adapters else ()
    preset_words = " ".join(preset_parts(spec).values()).split()
    if spec.gpu_setup and spec.gpu_setup.host_experts:
        preset_words += ["--override-tensor", host_override(spec.gpu_setup.host_experts)]
    args, args_env = _adapt_args(spec)
    command = [*(_with_key_variables(spec.command) or preset_words), *args, *_converted_fraction(spec), *_key_args(spec)]
    if "program" in options:
        command[:1] = [str(options["program"])]
    env = {key.removeprefix(_ENV): _as_text(value) for key, value in options.items() if key.startswith(_ENV)}
    return CommandLine(
        tuple(command),
        spec.stop_command,
        {
            **_gpu_environment(spec, env),
            **dict.fromkeys(_KEY_VARIABLES if spec.command else (), "{key}"),
            **({KEY_VARIABLE: "{key}"} if KEY_FLAG in command else {}),
            **preset.env,
            **_checkpoint_environment(spec),
            **cache_env,
            **sleep_env,
            **dict(lora_env),
            **args_env,
            **env,
        },
        str(options.get("ready_path", preset.ready_path)),
        _served_name(spec),
    )


def _served_name(spec: ModelSpec) -> str:
    """Return the name to send to the model's server. A preset's `args` may have given it others than the entry's."""
    name = str(spec.options.get("served_name", preset_of(spec).served_name.replace("{file}", _file_of(spec))))
    stated = () if spec.command else stated_names(spec.args)
    return stated[0] if stated and name not in stated else name


def _address_args(spec: ModelSpec) -> str:
    """Return the preset's arguments for where to listen."""
    preset = preset_of(spec)
    return preset.socket_args if preset.socket_args and not needs_port(spec) else preset.port_args


def is_relayed(spec: ModelSpec) -> bool:
    """Return whether the worker calls a model's server through a socket of its own making."""
    return preset_of(spec).needs_relay and not needs_port(spec)


def needs_port(spec: ModelSpec) -> bool:
    """Return whether an entry chooses its server's command or address, or runs a container."""
    return bool(spec.command or spec.stop_command or {"host", "port"} & spec.options.keys() or has_flag(spec.server_args, *_ADDRESS_FLAGS))


def has_remote_workers(spec: ModelSpec) -> bool:
    """Return whether a server may leave its weights to processes that it has not started, such as Ray's or another node's."""
    return bool(spec.stop_command) or _REMOTE_WORKERS.search(" ".join((*spec.command, *spec.args))) is not None


def _key_args(spec: ModelSpec) -> list[str]:
    """Return the argument that gives SGLang its key. It reads no variable itself, and in a container Roost cannot make it do so."""
    if server_kind(spec) != "sglang" or has_flag((*spec.command, *spec.server_args), "--api-key"):
        return []
    if not spec.stop_command and not _runs_container(spec.command):
        return [KEY_FLAG]
    return [] if spec.command else ["--api-key={key}"]


def _runs_container(command: Sequence[str]) -> bool:
    return len(command) > 1 and command[0].rpartition("/")[2] in _CONTAINER_TOOLS and command[1] == "run"


def _with_key_variables(command: Sequence[str]) -> Sequence[str]:
    """Have a command that runs a container pass the key on to it. Later arguments override these."""
    if not _runs_container(command):
        return command
    return [*command[:2], *(f"--env={name}" for name in _KEY_VARIABLES), *command[2:]]


def revision_of(spec: ModelSpec) -> str:
    """Return the revision of a model's hub repository: the cluster's, if its server can be given one."""
    if spec.hub_pin is not None and spec.hub_pin.commit and takes_revision(spec):
        return spec.hub_pin.commit
    return hub_file(spec.source).revision


def takes_revision(spec: ModelSpec) -> bool:
    """Return whether the worker chooses the revision that a model's server downloads."""
    preset = preset_of(spec)
    if spec.command:
        return any("{revision}" in word for word in (*spec.command, *spec.args))
    if has_flag(spec.args, "--revision") or _names_repository(spec, *_SHARED_REVISION_FLAGS):
        return False
    return "{revision}" in preset.command + preset.pinned_file


def _names_repository(spec: ModelSpec, *flags: str) -> bool:
    """Return whether the entry's `args` give one of these flags something other than an absolute path."""
    words = [part for word in spec.args for part in word.split("=", 1)]
    return any(flag.replace("_", "-") in flags and not value.startswith("/") for flag, value in pairwise(words))


def _tokenizer_args(spec: ModelSpec) -> str:
    """Return the arguments that keep vLLM from looking for the model's commit in a separate tokenizer's repository."""
    has_own = spec.preset == "vllm" and is_hub_repository(spec.source) and _names_repository(spec, "--tokenizer")
    if not has_own or has_flag(spec.args, "--revision", "--tokenizer-revision"):
        return ""
    revision = hub_file(spec.source).revision
    return f" --tokenizer-revision {'main' if is_commit(revision) else revision}"


def _file_of(spec: ModelSpec) -> str:
    is_pinned = is_hub_repository(spec.source) and revision_of(spec) != "main" and not spec.command
    return preset_of(spec).pinned_file if is_pinned else "{file}"


def preset_parts(spec: ModelSpec) -> dict[str, str]:
    """Return the parts of a preset's command in order, each under the name of what it is for. Those that do not apply are empty."""
    preset = preset_of(spec)
    return {
        "program": preset.command.replace("{file}", _file_of(spec)) + _tokenizer_args(spec),
        "address": _address_args(spec),
        "defaults": _default_args(spec),
        "context": preset.context_args if spec.context_tokens else "",
        "gpus": _gpu_args(spec),
        "priorities": preset.priority_args if adds_priorities(spec) else "",
        "tools": f"{preset.tool_args} {spec.tool_parser}" if spec.tool_parser else missing_tool_switch(spec),
        "sleep": preset.sleep_args if sleeps(spec) else "",
        "adapters": preset.adapters.args if spec.has_adapters and preset.adapters else "",
        "slots": preset.slot_args if has_managed_slots(spec) else "",
    }


def missing_tool_switch(spec: ModelSpec) -> str:
    """Return the flag without which vLLM ignores the tool parser in a preset's `args`, unless they decide that too."""
    switch = "--enable-auto-tool-choice"
    is_needed = not spec.command and switch in preset_of(spec).tool_args and has_flag(spec.args, "--tool-call-parser")
    return switch if is_needed and not has_flag(spec.args, switch, "--no-enable-auto-tool-choice") else ""


def _gpu_args(spec: ModelSpec) -> str:
    """Return the preset's arguments for its GPUs. Tensor parallelism gets those that the entry's own kinds of parallelism leave."""
    preset = preset_of(spec)
    setup = spec.gpu_setup
    if not (setup and setup.devices):
        return ""
    if not preset.can_split:
        return preset.gpu_args
    flags = parallel_flags_of(spec.args)
    tensor_flag, _, memory_args = preset.gpu_args.partition("{gpus}")
    if setup.is_uncapped:
        memory_args = ""
    if flags.has_tensor_size:
        return memory_args
    if flags.gpus:
        return f"{tensor_flag}{max(1, len(setup.devices) // flags.gpus)}{memory_args}"
    if setup.stages > 1:
        return f"{tensor_flag}{len(setup.devices) // setup.stages} --pipeline-parallel-size {setup.stages}{memory_args}"
    return f"{tensor_flag}{{gpus}}{memory_args}"


def _converted_fraction(spec: ModelSpec) -> list[str]:
    """Return the arguments that replace the fraction in a preset's `args`, if that would mean another size on the chosen GPUs."""
    flag, fraction = stated_fraction(spec)
    setup = spec.gpu_setup
    if not flag or spec.command or not (setup and setup.devices and setup.reserved_bytes):
        return []
    return [] if abs(setup.fraction - fraction) < SAME_FRACTION else [flag, "{gpu_fraction}"]


def _adapt_args(spec: ModelSpec) -> tuple[list[str], dict[str, str]]:
    """Return the entry's `args` as the preset's server accepts them, and the variables that replace retired flags.

    An entry's own command gets them unchanged: it may be a wrapper with another syntax, or a container that sees no variables.
    """
    preset = NO_PRESET if spec.command else preset_of(spec)
    words: list[str] = []
    env: dict[str, str] = {}
    for word in spec.server_args:
        if word in preset.retired_flags:
            env |= preset.retired_flags[word]
        elif preset.needs_separate_values and _JOINED_VALUE.match(word):
            words += word.split("=", 1)
        else:
            words.append(word)
    return words, env


def _gpu_environment(spec: ModelSpec, own: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that confine a server to its GPUs. If the entry (`own`) sets one of AMD's 2 variables, the other follows it."""
    chosen = dict(spec.gpu_setup.environment if spec.gpu_setup else ())
    stated = [own[name] for name in _AMD_VARIABLES if name in own]
    return chosen | dict.fromkeys(_AMD_VARIABLES, stated[0]) if stated and _AMD_VARIABLES[0] in chosen else chosen


def _default_args(spec: ModelSpec) -> str:
    preset, flags = preset_of(spec), {word.partition("=")[0].replace("_", "-") for word in spec.args}
    if "--config" in flags:
        return ""
    names_gpus = any(
        key.startswith(_ENV) and key.endswith("_VISIBLE_DEVICES") and value not in ("", "-1", -1) for key, value in spec.options.items()
    )
    is_on_gpu = names_gpus or bool(spec.gpu_setup and spec.gpu_setup.devices)
    sets_memory = bool(flags & {"--gpu-memory-utilization", "--kv-cache-memory-bytes"}) or "env.VLLM_CPU_KVCACHE_SPACE" in spec.options
    context_args = "" if spec.context_tokens or "--max-model-len" in flags else preset.fit_context_args
    return f"{preset.default_args} {context_args} {'' if is_on_gpu or sets_memory else preset.cpu_args}"


def _as_text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
