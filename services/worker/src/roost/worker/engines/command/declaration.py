"""The models.toml options and HTTP routes of the `command` engine, which launches an arbitrary model server as a child process."""

import ipaddress
import re
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import COMMAND_KEYS, EngineKind, ModelSpec
from roost.cluster.models.options import OptionRule, unknown_key
from roost.cluster.models.sources import check_file_source, is_hub_repository
from roost.cluster.sizes import parse_size
from roost.worker.engines.command.command_line import (
    PLACEHOLDERS,
    CommandLine,
    host_of,
    missing_tool_switch,
    preset_of,
    server_kind,
    template_of,
    wants_sleep,
)
from roost.worker.engines.command.presets import BATCHING_PARALLEL, NO_PRESET, PRESETS
from roost.worker.engines.openai.declaration import SERVER_OPTIONS

PORT_IS_READY: Final = "none"  # as `ready_path`: the server is ready once its port accepts connections
_ADDRESSES: Final = {(key, name) for key in ("command", "options.env") for name in ("port", "socket")}
_NAME_FLAGS: Final = {"vllm": "--served-model-name", "sglang": "--served-model-name", "llama.cpp": "--alias"}
_PLAIN_NAME: Final = re.compile(r"\w[\w.,:/-]{0,127}", re.ASCII)
_PLAIN_VALUE: Final = re.compile(r"\w[\w.,-]{0,63}|-1", re.ASCII)  # no path, flag or placeholder
_NAMES_PROJECTOR: Final = re.compile(r"--mmproj|-mm|--?hf|LLAMA_ARG_(MMPROJ|HF)")  # a hub repository brings its own


def _check(spec: ModelSpec) -> None:
    if spec.preset and spec.preset not in PRESETS:
        raise InvalidField("preset", f"{spec.preset[:80]!r} {unknown_key('a preset', spec.preset, PRESETS)}")
    if not (spec.command or spec.preset):
        raise InvalidField("command", f"is missing; give the server's arguments as a list, or a preset: {', '.join(PRESETS)}")
    if spec.source:
        check_file_source(spec.source, spec.engine, needs_gguf=preset_of(spec).needs_gguf)
    _check_host(host_of(spec))
    if not isinstance(spec.options.get("prefetch", True), bool):
        raise InvalidField("options.prefetch", f"must be true or false (got {spec.options['prefetch']!r:.80})")
    template = template_of(spec)
    _check_text(template)
    _check_placeholders(spec, template)
    if sleeping_host_bytes(spec) is not None and not preset_of(spec).sleep_endpoints:
        names = " or ".join(f'"{name}"' for name, preset in PRESETS.items() if preset.sleep_endpoints)
        raise InvalidField("options.sleep", f"needs a server that can sleep; set preset to {names}")


def _check_host(host: str) -> None:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        if not re.fullmatch(r"(?![0-9.]+$)[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}", host):
            why = f'must be an IP address or a host name, without a port, such as "127.0.0.2" or "::1" (got {host[:80]!r})'
            raise InvalidField("options.host", why) from None


def _check_adapter(spec: ModelSpec) -> None:
    if preset_of(spec).adapters is None:
        names = " or ".join(f'"{name}"' for name, preset in PRESETS.items() if preset.adapters)
        raise InvalidField("base", f"{spec.base!r} is a server that Roost cannot load LoRA adapters into; set its preset to {names}")
    is_folder = spec.source.startswith("path:") and spec.source != "path:" and not spec.source.endswith(".gguf")
    if not (is_folder or is_hub_repository(spec.source)):
        raise InvalidField(
            "source", f'must be a PEFT adapter for {spec.preset}: "path:FOLDER" or "hf:ORG/REPO" (got {spec.source[:120]!r})'
        )
    if spec.sha256:
        raise InvalidField("sha256", "applies only to a GGUF adapter; leave it out")


def sleeping_host_bytes(spec: ModelSpec) -> int | None:
    """Return the host RAM, in bytes, that the model's `options.sleep` setting reserves for sleep mode.

    Return 0 if sleep mode is enabled without a size, or None if it is disabled.
    """
    stated = spec.options.get("sleep", wants_sleep(spec))
    if isinstance(stated, bool):
        return 0 if stated else None
    if not isinstance(stated, str):
        raise InvalidField("options.sleep", f'must be true, false or the RAM of the sleeping server, such as "22GB" (got {stated!r})')
    return parse_size(stated, "options.sleep")


def _check_text(template: CommandLine) -> None:
    for key, words in (("command", template.command), ("stop_command", template.stop_command)):
        if words and (not words[0].strip() or any("\0" in word for word in words)):
            raise InvalidField(key, "must start with a program name and contain no NUL character")
    for name, value in template.env.items():
        if not name or "=" in name or "\0" in name + value:
            raise InvalidField("options.env", f"{name[:80]!r} is not a valid environment variable, or its value has a NUL character")
    path = template.ready_path
    if path != PORT_IS_READY and not (path.startswith("/") and path.isprintable()):
        raise InvalidField("options.ready_path", f'must be a path such as "/health", or "{PORT_IS_READY}" (got {path[:80]!r})')


def _check_placeholders(spec: ModelSpec, template: CommandLine) -> None:
    used = list(template.placeholders())
    for key, name in used:
        if name not in PLACEHOLDERS:
            raise InvalidField(key, f"{{{name}}} {unknown_key('a placeholder', name, PLACEHOLDERS)}")
        if name == "file" and not spec.source:
            needer = "the command has {file}" if spec.command else f"{spec.preset} needs the weights"
            raise InvalidField("source", f'is missing, but {needer}; write "hf:ORG/REPO" or "path:FILE"')
        if name in ("context", "total_context") and not spec.context_tokens:
            raise InvalidField(key, f"has {{{name}}}, which needs limits.context_tokens")
    if "port" not in spec.options and not _ADDRESSES & set(used):
        raise InvalidField("command", "has no {socket} or {port}; pass one to the server, or set options.port to the server's fixed port")


def _routes(spec: ModelSpec) -> frozenset[str] | None:
    preset = preset_of(spec)
    return preset.adapters.routes if spec.base and preset.adapters else preset.routes


def _can_grow_context(spec: ModelSpec) -> bool:
    """Return whether the server is llama.cpp's, and takes its context length from Roost rather than from the entry's arguments."""
    names_own = any(word.partition("=")[0] in ("-c", "--ctx-size") for word in spec.args)
    uses_ours = any(name in ("context", "total_context") for _, name in template_of(spec).placeholders())
    return preset_of(spec).needs_gguf and bool(spec.source) and uses_ours and not names_own


def _can_grow_slots(spec: ModelSpec) -> bool:
    """Return whether the server is llama.cpp's, and takes its slots and their context from Roost."""
    return _can_grow_context(spec) and not spec.command and not any(word.partition("=")[0] in ("-np", "--parallel") for word in spec.args)


def _lacks_tools(spec: ModelSpec) -> bool:
    """Return whether the server cannot call tools: vLLM and SGLang need a parser for the model's format, and some presets have no chat."""
    routes, words = preset_of(spec).routes, (*spec.command, *spec.args, missing_tool_switch(spec))
    flags = {word.partition("=")[0].replace("_", "-") for word in words}
    needed = {"vllm": {"--tool-call-parser", "--enable-auto-tool-choice"}, "sglang": {"--tool-call-parser"}}.get(server_kind(spec), set())
    return (routes is not None and "/v1/chat/completions" not in routes) or not (needed <= flags or "--config" in flags or spec.tool_parser)


def _lacks_pictures(spec: ModelSpec) -> bool:
    """Return whether the server cannot read pictures: llama.cpp needs a projector, and some presets have no chat."""
    preset, line = preset_of(spec), template_of(spec)
    if preset.needs_gguf:
        return not (spec.command or any(map(_NAMES_PROJECTOR.match, (*line.command, *line.env))))
    return preset.routes is not None and "/v1/chat/completions" not in preset.routes


def _free_argument(spec: ModelSpec) -> str:
    """Return the first of `args` that is neither a flag which the preset lists as data, nor a plain value of such a flag.

    Arguments that the server does not get, or that only name the model, are allowed too.
    """
    flags, words = preset_of(spec).data_flags.split(), iter(spec.server_args)
    takes_names = False
    for word in words:
        flag, equals, value = word.partition("=")
        if takes_names and _PLAIN_NAME.fullmatch(word):
            continue
        takes_names = word == "--served-model-name" and spec.preset == "vllm"
        if flag == _NAME_FLAGS.get(spec.preset) and _PLAIN_NAME.fullmatch(value if equals else next(words, "")):
            continue
        if word not in flags and not (f"{flag}=" in flags and _PLAIN_VALUE.fullmatch(value if equals else next(words, ""))):
            return word or " "
        if word.endswith("="):
            return word
    return ""


def _default_limits(preset: str) -> tuple[int, int]:
    defaults = PRESETS.get(preset, NO_PRESET)
    return defaults.context_tokens, defaults.parallel


def _default_parallel(spec: ModelSpec) -> int:
    """Assume that a plain command's server batches, unless the number is passed to the server, whose memory then grows with it."""
    is_passed = any(name in ("parallel", "total_context") for _, name in template_of(spec).placeholders())
    return spec.max_parallel if spec.preset or is_passed else BATCHING_PARALLEL


KIND: Final = EngineKind(
    factory="roost.worker.engines.command.engine:create",
    check=_check,
    check_adapter=_check_adapter,
    keys=(*COMMAND_KEYS, "gpus"),
    options={
        **SERVER_OPTIONS,
        "env.*": OptionRule(is_any=True, meaning='Environment variables for the server. `"${NAME}"` is the worker\'s own value of one.'),
        "host": OptionRule(
            meaning="The address of a server that listens on a port. A preset then uses no Unix socket. Default: 127.0.0.1."
        ),
        "max_adapters": OptionRule(1, 1024, meaning="The most LoRA adapters in memory."),
        "max_lora_rank": OptionRule(1, 512, meaning="The highest rank of a LoRA adapter."),
        "port": OptionRule(
            1,
            65535,
            meaning="A fixed port, for a command without `{port}`. Loading a model evicts another with the same port, once its "
            "requests have ended.",
        ),
        "prefetch": OptionRule(is_any=True, meaning="`false` leaves the download of a repository to the server."),
        "program": OptionRule(meaning="The preset's program, if it is not on `PATH`. Its folder joins the server's `PATH`."),
        "ready_path": OptionRule(meaning='The readiness probe; with "none", an open port is enough. Default: `/health`.'),
        "ready_timeout_s": OptionRule(0.1, 86_400, is_whole=False, meaning="How long a start may take. Default: `--load-timeout`."),
        "served_name": OptionRule(meaning="The model name to send to the server. Default: the entry's."),
        "sleep": OptionRule(
            is_any=True,
            meaning="Whether an evicted vLLM or SGLang sleeps, or the RAM to reserve for that. Default: on GPUs, unless the entry has its "
            "own command or address.",
        ),
        "stop_timeout_s": OptionRule(0.0, 600, is_whole=False, meaning="Seconds between SIGTERM and SIGKILL. Default: 10."),
        "threads": OptionRule(1, 256, meaning="The value of `{threads}`. Default: the worker's `--threads`."),
    },
    data_options=frozenset(
        {
            "timeout_s",
            "check_timeout_s",
            "max_adapters",
            "max_lora_rank",
            "prefetch",
            "ready_timeout_s",
            "sleep",
            "stop_timeout_s",
            "threads",
        }
    ),
    free_argument=_free_argument,
    code_from_files=lambda spec: spec.preset if preset_of(spec).runs_model_code else "",
    routes=_routes,
    default_limits=_default_limits,
    default_parallel=_default_parallel,
    is_external=True,
    lacks_tools=_lacks_tools,
    lacks_pictures=_lacks_pictures,
    can_grow_context=_can_grow_context,
    can_grow_slots=_can_grow_slots,
)
