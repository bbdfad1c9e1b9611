"""Define `ModelSpec`, one model's validated settings from models.toml: engine, source, size, limits and engine options."""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import Final
from unicodedata import normalize

from roost.cluster.errors import InvalidField, message_of
from roost.cluster.memory.pools import MAX_GPUS, Footprint
from roost.cluster.models.auto_size import AutoSize
from roost.cluster.models.hub_pin import HubPin
from roost.cluster.models.options import Option, OptionRule, unknown_key
from roost.cluster.models.preset_args import check_preset_args, passed_args
from roost.cluster.models.replica_bounds import NO_REPLICA_BOUNDS, ReplicaBounds
from roost.cluster.models.request_settings import NO_SETTINGS, ModelVariant, RequestSettings
from roost.cluster.models.single_servers import is_single_server
from roost.cluster.names import check_aliases, check_model_name
from roost.cluster.redaction import HIDDEN, key_with_hidden_secret, without_secrets
from roost.cluster.replica import MAX_REPLICATED_NAME, Replica
from roost.cluster.sizes import MAX_SIZE_BYTES, format_size
from roost.cluster.worker_state import CatalogueModel

LLAMA_SERVER: Final = "llama-server"
LLAMACPP: Final = "llamacpp"  # an exact model, in stored entries, recordings and histories, and on a worker of 0.6.0
OPENAI: Final = "openai"
SIMULATED: Final = "simulated"
COMMAND: Final = "command"
ENGINE_GROUP: Final = "roost.engines"
COMMAND_KEYS: Final = ("command", "args", "stop_command", "preset")
GGUF_ENGINES: Final = (LLAMA_SERVER, LLAMACPP)  # engines that run a local file

MAX_CONTEXT_TOKENS: Final = 16 * 1024 * 1024  # more than any model supports
MAX_IDLE_S: Final = 31_536_000  # 1 year; use 0 for no limit
MAX_PARALLEL: Final = 1024
MAX_SOURCE_CHARACTERS: Final = 4096
DEFAULT_CONTEXT_TOKENS: Final = 2048  # where the context of a llama.cpp model starts to grow
DEFAULT_MAX_TOKENS: Final = 128  # for a completion without max_tokens, which might otherwise never stop

_SHA256: Final = re.compile(r"[0-9a-f]{64}")
_ROUTE: Final = re.compile(r"(/[A-Za-z0-9_][A-Za-z0-9_.:-]*)+")
_NO_OPTIONS: Final[Mapping[str, Option]] = frozendict()


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineKind:
    """An inference engine's models.toml keys and HTTP routes. A package registers one under the entry point `roost.engines`.

    Schedulers and gateways load it too, so its module must not import the engine's own dependencies.

    - `factory`: "MODULE:FUNCTION". A worker calls the function with its `EngineContext` to create the engine.
    - `check`: validates an entry's source, and whatever `options` cannot express. Raises InvalidField.
    - `options`: the rule for each key under `options`. The key "env.*" covers every key of the table `options.env`.
    - `keys`: which of COMMAND_KEYS and "gpus" an entry may have.
    - `routes`: the HTTP paths that an entry's server serves, or None for all that Roost forwards. Unset if the engine has no HTTP server.
    - `default_limits`: an entry's default (context length, concurrent requests), given its preset. Context 0 leaves it to the server.
    - `default_parallel`: an entry's concurrent requests if it names none, given the entry with its `default_limits`.
    - `is_external`: the model runs in a server that is not part of Roost, so `size` is optional and the server enforces its own limits.
    - `check_adapter`: validates the entry of a LoRA adapter, which has its base model's settings. Unset if the engine has no adapters.
    - `can_grow_context`: whether a worker may restart the model of an entry that names no context with a longer one.
    - `can_grow_slots`: whether the worker chooses the slots of an entry that names no `limits.parallel`.
    - `lacks_tools`: whether an entry's server is known to be unable to call tools.
    - `lacks_pictures`: whether an entry's server is known to be unable to read pictures.
    - `data_options`: the options that a distributed entry may have, since they cannot run a program or read a file or a secret. Unset if
      the engine accepts no distributed entries.
    - `free_argument`: returns the first of an entry's `args` that a distributed entry may not have, or "".
    - `code_from_files`: returns the name of an entry's server if that runs code from a model's files, which rules out a distributed entry.
    """

    factory: str
    check: Callable[[ModelSpec], None]
    options: Mapping[str, OptionRule]
    keys: tuple[str, ...] = ()
    routes: Callable[[ModelSpec], frozenset[str] | None] | None = None
    default_limits: Callable[[str], tuple[int, int]] = lambda _: (DEFAULT_CONTEXT_TOKENS, 1)
    default_parallel: Callable[[ModelSpec], int] = lambda spec: spec.max_parallel
    is_external: bool = False
    check_adapter: Callable[[ModelSpec], None] | None = None
    can_grow_context: Callable[[ModelSpec], bool] = lambda spec: spec.has_file
    can_grow_slots: Callable[[ModelSpec], bool] = lambda _: False
    lacks_tools: Callable[[ModelSpec], bool] = lambda _: False
    lacks_pictures: Callable[[ModelSpec], bool] = lambda _: False
    data_options: frozenset[str] | None = None
    free_argument: Callable[[ModelSpec], str] = lambda spec: next(iter(spec.args), "")
    code_from_files: Callable[[ModelSpec], str] = lambda _: ""


@cache
def _entry_points() -> Mapping[str, EntryPoint]:
    return {point.name: point for point in entry_points(group=ENGINE_GROUP)}


def engine_names() -> list[str]:
    """Return the sorted names of the installed engines."""
    return sorted(_entry_points())


@cache
def engine_kind(name: str) -> EngineKind:
    """Look up an inference engine's plugin by name. Raises InvalidField if it is not installed or cannot be loaded."""
    point = _entry_points().get(name)
    if point is None:
        known = f"use one of {', '.join(engine_names())}, or install its package" if _entry_points() else "reinstall Roost to register them"
        raise InvalidField("engine", f"{name[:80]!r} is not an installed engine; {known}")
    try:
        kind = point.load()
    except Exception as error:  # third-party code
        raise InvalidField("engine", f"{name!r} cannot be imported from {point.value}: {message_of(error)}") from error
    if not isinstance(kind, EngineKind):
        raise InvalidField("engine", f"{name!r} is registered as {point.value}, which is not an EngineKind")
    return kind


def may_have_http_server(engine: str) -> bool:
    """Return whether the engine may run an HTTP server to which requests can be proxied. Assumed True if it is not installed here."""
    try:
        return engine_kind(engine).routes is not None
    except InvalidField:
        return engine != LLAMACPP


@dataclass(frozen=True, slots=True)
class GpuSetup:
    """The GPU settings with which a worker starts a model's server process."""

    layers: int = 0  # llama.cpp layers to offload
    reserved_bytes: int = 0  # per GPU, for a server that takes its memory up front
    devices: tuple[str, ...] = ()  # the ids of the GPUs, once the worker has chosen them
    environment: tuple[tuple[str, str], ...] = ()  # the variables that hide all other GPUs
    fraction: float = 0.0  # the share of each GPU's memory that the server may reserve, 0.0-1.0
    is_uncapped: bool = False  # vLLM has the GPUs to itself, so it gets no fraction and takes what it would take without Roost
    stages: int = 1  # of the pipeline, for a server whose GPUs cannot all be tensor-parallel
    split: tuple[int, ...] = ()  # per GPU that the process sees: its share of the layers, or 0 not to use it
    is_retry: bool = False  # the previous start ran out of GPU memory, and more has been freed since
    is_unified: bool = False  # the GPU shares the host's memory
    layers_per_gpu: tuple[int, ...] = ()  # of a llama.cpp model, in the order of its layers
    host_experts: tuple[str, ...] = ()  # the expert tensors that stay in RAM although their layers are on a GPU, as "blk.3.ffn_up_exps"


@dataclass(frozen=True, slots=True)
class AdapterFile:
    """A LoRA adapter that a worker has checked. `path` is a file, a folder or a hub repository, and `digest` identifies the weights."""

    name: str
    path: str
    size_bytes: int
    digest: str


@dataclass(frozen=True, slots=True)
class ModelSpec:
    """One model's settings from models.toml. Sizes are in bytes and lengths in tokens. Raises InvalidField, naming the models.toml key.

    - `size_bytes`: memory for the weights; 0 for a remote model, or to use the GGUF file's size.
    - `context_bytes`: further memory for the KV cache and the engine process; 0 until the file has been read.
    - `context_tokens`: the limit on prompt plus generated tokens; 0 if unspecified.
    - `default_max_tokens`: the output limit for a request that sets none; 0 means `max_tokens` for chats, else at most 128.
    - `max_tokens`: a request's higher output limit is lowered to this.
    - `max_parallel`: the most concurrent generations.
    - `is_exact`: a request always gets the same text, so it runs alone, on the CPU and without a prompt cache. A failover reruns it.
    - `sha256`: the GGUF file's checksum, or empty.
    - `idle_unload_s`: a worker unloads the model after this idle time; 0.0 keeps it until its memory is needed.
    - `stays_when_idle`: the entry says so, which rules out the worker's default idle time.
    - `cold_start_worth_s`: the cost of one cold start, in seconds of keeping an idle replica; 0.0 uses the scheduler's default.
    - `aliases`: other names that requests may use.
    - `copies`: the replica bounds that schedulers enforce.
    - `command`, `args`, `stop_command`, `preset`: how to start and stop the model's server, for an engine that takes them.
    - `gpus`: how many GPUs the model runs on; 0 for the CPU, and None to let the worker choose.
    - `footprint`, `gpu_setup`: set by a worker, not in models.toml: the host and GPU memory split, and how to start the model.
    - `base`: for a LoRA adapter, the name of the model that it is loaded into. The entry has that model's engine, limits and options.
    - `has_adapters`: whether another entry names this one as its `base`.
    - `adapter_files`: set by a worker: the adapters to start the model with, for an engine that cannot add any later.
    - `grows_context`: the entry names no context, so `context_tokens` is only the length that the model is loaded with at present.
    - `max_context_tokens`: set by a worker: how far that context can grow, given the model's training and the memory; 0 until known.
    - `workers`: the names of the workers that may serve the model, which may have wildcards; empty for all.
    - `is_encoder`: set by a worker: the model's file shows that it cannot generate text.
    - `embeds`: set by a worker: whether the server must compute embeddings, if it cannot do all its tasks at once; None until it matters.
    - `slot_limit`: if the entry names no `limits.parallel`, the slots that it gets where they fit; otherwise 0.
    - `request`, `variants`: what the model's name does to a request, and its further names with other such settings.
    - `is_builtin`: the model is one of the defaults, which nobody has configured.
    - `is_found`: the model has no entry: it was found in a folder, another program's store or an adopted server.
    - `origins`: where each setting that lies over a found model comes from, by the name that it applies to and its path.
    - `chosen_aliases`: the aliases that such settings have added, to the model or its variants.
    - `can_think`, `template_lacks_tools`: set by a worker: the model's chat template has a thinking mode, or has no tools.
    - `confined_to`: set by a worker for a distributed entry that it does not trust: the only folders whose files the entry may name.
    - `cache_tokens`: set by a worker: the size of the KV cache that the slots share; 0 if each has a whole context.
    - `spare_tokens`: set by a worker: the part of the KV cache that one conversation is unlikely to fill.
    - `replica`: set by a worker: the number of the replica that runs with these settings.
    - `auto_size`: set by a worker: the memory that it has chosen for a vLLM or SGLang server, if it has.
    - `tool_parser`, `lacks_priorities`: set by a worker: that server's parser for the model's tool calls, and that it takes no priorities.
    - `hub_pin`: the revision that the cluster has fixed for a downloaded model.
    - `hub_name`: set by a worker: the source as it was written, if the worker has chosen its file.
    - `size_limits`: set by a worker for a load whose sizes the engine is to report: the most bytes on each GPU, and then in RAM.
    """

    name: str
    engine: str
    source: str
    size_bytes: int = 0
    context_tokens: int = DEFAULT_CONTEXT_TOKENS
    default_max_tokens: int = 0
    max_tokens: int = DEFAULT_CONTEXT_TOKENS
    max_parallel: int = 1
    sha256: str = ""
    options: Mapping[str, Option] = field(default_factory=lambda: _NO_OPTIONS)
    context_bytes: int = 0
    idle_unload_s: float = 0.0
    cold_start_worth_s: float = 0.0
    aliases: tuple[str, ...] = ()
    copies: ReplicaBounds = NO_REPLICA_BOUNDS
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    stop_command: tuple[str, ...] = ()
    preset: str = ""
    gpus: int | None = None
    footprint: Footprint | None = None
    gpu_setup: GpuSetup | None = None
    base: str = ""
    has_adapters: bool = field(default=False, compare=False)  # a first adapter does not make the loaded model outdated
    adapter_files: tuple[AdapterFile, ...] = ()
    grows_context: bool = False
    max_context_tokens: int = 0
    workers: tuple[str, ...] = ()
    is_encoder: bool = False
    confined_to: tuple[str, ...] = ()
    embeds: bool | None = None
    slot_limit: int = 0
    request: RequestSettings = NO_SETTINGS
    variants: tuple[ModelVariant, ...] = ()
    is_builtin: bool = field(default=False, compare=False)
    can_think: bool = field(default=False, compare=False)
    cache_tokens: int = 0
    size_limits: tuple[int, ...] = ()
    stays_when_idle: bool = False
    is_found: bool = field(default=False, compare=False)
    chosen_aliases: tuple[str, ...] = field(default=(), compare=False)
    origins: Mapping[tuple[str, ...], str] = field(default_factory=dict, compare=False)
    template_lacks_tools: bool = field(default=False, compare=False)
    spare_tokens: int = field(default=0, compare=False)
    replica: int = field(default=1, compare=False)
    auto_size: AutoSize | None = None
    tool_parser: str = ""
    lacks_priorities: bool = False
    hub_pin: HubPin | None = None
    hub_name: str = field(default="", compare=False)
    is_exact: bool = False

    def __post_init__(self) -> None:
        check_model_name(self.name, "name")
        if self.name != self.name.strip():
            raise InvalidField("name", f"must not start or end with whitespace (got {self.name!r})")
        check_aliases(self.aliases)
        kind = engine_kind(self.engine)
        if not self.source.isprintable() or len(self.source) > MAX_SOURCE_CHARACTERS:
            raise InvalidField("source", f"must be a printable string of at most {MAX_SOURCE_CHARACTERS} characters")
        for key in COMMAND_KEYS:
            if getattr(self, key) and key not in kind.keys:
                raise InvalidField(key, f'is not a key of the {self.engine} engine; to start a server, set engine = "{COMMAND}"')
        if self.gpus is not None:
            if "gpus" not in kind.keys:
                raise InvalidField("gpus", f"is not a key of the {self.engine} engine, for which Roost does not choose GPUs")
            _check_range("gpus", self.gpus, 0, MAX_GPUS)
        _check_range("size", self.size_bytes, 1 if self.engine == SIMULATED else 0, MAX_SIZE_BYTES)
        _check_range("context_bytes", self.context_bytes, 0, MAX_SIZE_BYTES)
        _check_range("limits.context_tokens", self.context_tokens, 0 if kind.is_external else 1, MAX_CONTEXT_TOKENS)
        _check_range("limits.max_tokens", self.max_tokens, 1, MAX_CONTEXT_TOKENS)  # the context length also limits the output
        _check_range("limits.default_max_tokens", self.default_max_tokens, 0, self.max_tokens)
        for name in ("idle_unload_s", "cold_start_worth_s"):
            if not 0 <= getattr(self, name) <= MAX_IDLE_S:
                raise InvalidField(name, f"must be 0-{MAX_IDLE_S} (got {getattr(self, name)})")
        _check_range("limits.parallel", self.max_parallel, 1, MAX_PARALLEL)
        if self.sha256 and not _SHA256.fullmatch(self.sha256):
            raise InvalidField("sha256", "must be 64 lower-case hexadecimal digits")
        self._check_options(kind)
        (kind.check_adapter if self.base and kind.check_adapter else kind.check)(self)

    def _check_options(self, kind: EngineKind) -> None:
        for name, value in self.options.items():
            rule = kind.options.get(name) or ("." in name and kind.options.get(f"{name.partition('.')[0]}.*"))
            if not rule:
                raise InvalidField(f"options.{name}", unknown_key(f"an option of the {self.engine} engine", name, kind.options))
            rule.check(f"options.{name}", value)
        if not all(_ROUTE.fullmatch(path) for path in self.extra_routes):
            raise InvalidField("options.routes", 'must be paths separated by commas, such as "/classify, /v1/pooling"')

    def check_args(self) -> None:
        """Raise InvalidField for settings with which its server cannot work. This is left to adding and loading, so stored entries open."""
        launch = {key: getattr(self, key) for key in COMMAND_KEYS}
        check_secrets({"source": self.source, **launch, "options": self.options})
        if self.preset and not (self.command or self.base):
            check_preset_args(self.args, self.source)

    @property
    def server_args(self) -> tuple[str, ...]:
        """The `args` that its server gets. A preset's lack the flags that only the worker may set."""
        return passed_args(self.args) if self.args and not self.command else self.args

    def tokens_unless_told(self, *, is_chat: bool) -> int:
        """Return the default `max_tokens` for a request that sets none. Chats default to the model's maximum, as they stop on their own."""
        return self.default_max_tokens or (self.max_tokens if is_chat else min(DEFAULT_MAX_TOKENS, self.max_tokens))

    @property
    def other_names(self) -> tuple[str, ...]:
        """The aliases, and the names and aliases of the variants."""
        return (*self.aliases, *(name for each in self.variants for name in (each.name, *each.aliases))) if self.variants else self.aliases

    def variant(self, name: str) -> ModelVariant | None:
        """Return the variant with this name or alias, if the model has one."""
        if not self.variants:
            return None
        name = normalize("NFC", name)
        return next((each for each in self.variants if name in (normalize("NFC", one) for one in (each.name, *each.aliases))), None)

    def request_for(self, name: str) -> RequestSettings:
        """Return the settings for a request that asks for the model by this name."""
        return self.request if (variant := self.variant(name)) is None else variant.request

    def with_variants(self, model: CatalogueModel) -> Iterator[CatalogueModel]:
        """Yield a model's entry for schedulers, and one for each variant. They route a variant as they do an adapter: by its base."""
        yield model
        for each in self.variants:
            own = replace(model, name=each.name, aliases=each.aliases, base=self.name, is_variant=True)
            yield replace(own, min_copies=0, max_copies=0, footprint=None, download_bytes=0, adds_stop="stop" in each.request.fields)

    def may_run_on(self, worker: str) -> bool:
        """Return whether the entry's `workers` allow this one."""
        return not self.workers or any(fnmatchcase(worker, pattern) for pattern in self.workers)

    @property
    def context_limit(self) -> int:
        """The most tokens of prompt and output that a request can have, or 0 if that is unknown."""
        return self.max_context_tokens if self.grows_context else self.context_tokens

    @property
    def total_context_tokens(self) -> int:
        """The tokens that the KV caches of all slots hold together."""
        return self.cache_tokens or self.context_tokens * self.max_parallel

    @property
    def is_confined(self) -> bool:
        """Whether the model must stay in the worker's model folders, and may not be redirected to plain HTTP or a local address."""
        return bool(self.confined_to)

    @property
    def is_simulated(self) -> bool:
        """Whether the model is simulated: it has no weights and produces synthetic tokens."""
        return self.engine == SIMULATED

    @property
    def is_kept(self) -> bool:
        """Whether the model has a minimum replica count, always or on a schedule."""
        return self.copies.at_least > 0

    @property
    def mmproj(self) -> str:
        """The multimodal projector file in `options.mmproj`, or ""."""
        return str(self.options.get("mmproj", ""))

    @property
    def fixed_port(self) -> int:
        """The port in `options.port` of a server that the worker starts, or 0 if the worker chooses one."""
        return int(self.options.get("port", 0)) if self.engine == COMMAND else 0

    @property
    def as_replica(self) -> Replica:
        """The replica that these settings are for."""
        return Replica(self.name, self.replica)

    @property
    def can_replicate(self) -> bool:
        """Whether a worker can run several servers of it at once, each on its own GPUs."""
        if self.footprint is None or not self.footprint.gpus or self.base or len(self.name) > MAX_REPLICATED_NAME:
            return False
        return self.engine != COMMAND or not (
            self.fixed_port or is_single_server(self.command + self.server_args, self.stop_command, self.options)
        )

    @property
    def extra_routes(self) -> list[str]:
        """The extra HTTP paths (`options.routes`) that are forwarded to this model's server, besides the built-in API routes."""
        return str(self.options.get("routes", "")).replace(",", " ").split()

    @property
    def has_file(self) -> bool:
        """Whether the model runs from a local GGUF file, which determines its size. False for a LoRA adapter."""
        return self.engine == LLAMA_SERVER and not self.base

    @property
    def is_gguf_adapter(self) -> bool:
        """Whether the entry is a LoRA adapter in a GGUF file, which the worker must have on disk."""
        return bool(self.base) and self.engine == LLAMA_SERVER

    @property
    def memory_bytes(self) -> int:
        """The bytes that the loaded model counts against a worker's memory budget: weights, KV cache, engine process and adapters."""
        own_bytes = self.size_bytes + self.context_bytes
        return own_bytes + sum(file.size_bytes for file in self.adapter_files) if self.adapter_files else own_bytes

    @property
    def quantized_from(self) -> tuple[str, str] | None:
        """The (base model, quantization type) of a "quantize:" source; None for other sources."""
        kind, _, rest = self.source.partition(":")
        if kind != "quantize":
            return None
        base, _, quantization = rest.rpartition(":")
        return base, quantization

    def to_catalogue_model(self, wall_s: float = 0.0) -> CatalogueModel:
        """Return the subset of this spec that schedulers need, with the minimum replica count that applies at Unix time `wall_s`."""
        return CatalogueModel(
            name=self.name,
            engine=self.engine,
            size_bytes=self.memory_bytes,
            is_simulated=self.is_simulated,
            context_tokens=self.context_limit,
            aliases=self.aliases,
            min_copies=self.copies.at_least_at(wall_s),
            max_copies=self.copies.at_most,
            cold_start_worth_s=self.cold_start_worth_s,
            footprint=self.footprint,
            base=self.base,
            lacks_tools=self.template_lacks_tools or engine_kind(self.engine).lacks_tools(self),
            lacks_pictures=engine_kind(self.engine).lacks_pictures(self),
            is_builtin=self.is_builtin,
            can_think=self.can_think,
            adds_stop="stop" in self.request.fields,
            is_found=self.is_found,
            chosen_aliases=self.chosen_aliases,
            file_bytes=self.size_bytes if self.has_file else 0,
            can_replicate=self.can_replicate,
            is_auto_sized=self.auto_size is not None,
        )

    def __repr__(self) -> str:
        return f"<{self.name} {self.engine} {without_secrets(self.source)} {format_size(self.memory_bytes)}>"


def check_secrets(settings: Mapping[str, object]) -> None:
    """Raise InvalidField if a model's settings were copied from where their secrets are hidden."""
    if key := key_with_hidden_secret(settings):
        raise InvalidField(key, f"has {HIDDEN} in the place of a secret, which Roost hides when it shows an entry; write the real value")


def _check_range(key: str, value: int, lowest: int, highest: int) -> None:
    if not lowest <= value <= highest:
        raise InvalidField(key, f"must be {lowest}-{highest} (got {value})")


def is_external(model: CatalogueModel) -> bool:
    """Return whether a model's server already runs outside Roost, and takes none of a worker's memory."""
    return model.engine == OPENAI and not model.size_bytes
