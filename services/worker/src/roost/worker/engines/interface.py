"""The engine interface. Every implementation passes `test_engine_suite.py`.

An `Engine` turns a model's configuration into a `LoadedModel`. That is either `Forwarding`, if it has an HTTP server, or `Generating`, if
it turns a prompt into tokens itself. Loading and closing never block the event loop.
Closing a generation's async generator early frees its resources within one token.
"""

from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from typing import Final, Protocol, runtime_checkable

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Prompt
from roost.cluster.worker_state import PromptCacheMiss
from roost.flow.stream_events import FinishReason, ResumePolicy
from roost.relay.prompt_reuse import PromptReuse
from roost.relay.routes import HttpChunk
from roost.worker.byte_chunks import ByteChunks
from roost.worker.core.timings import SpareUse
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.engines.upstream.slots import NO_ORIGIN, RequestOrigin
from roost.worker.engines.upstream.sse import StreamParser
from roost.worker.kvcache.admission import Shortage

NO_CHAT_TEMPLATE: Final = (
    "need a chat template, and this model has none: use a chat model, set its options.chat_template (see `roost models set`), "
    "or send a prompt (/v1/completions, or Complete over gRPC)"
)

NO_EMBEDDINGS: Final = (
    "cannot be embedded by this model: use an embedding model on an OpenAI-compatible server, or a GGUF file that is not a reranker on "
    "the llama-server engine"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplingParams:
    """The sampling fields of a request.

    `temperature` 0.0 is greedy. `top_k` 0 and `top_p` 1.0 disable those filters. `seed` None lets the engine choose. Penalties apply to
    generated tokens, not to the prompt; 0.0 (1.0 for `repeat_penalty`) disables them. With `logprobs`, each token's `delta` carries its
    log probability and that many top alternatives.
    """

    temperature: float = 0.0
    top_p: float = 1.0
    top_k: int = 0
    seed: int | None = None
    stop: tuple[str, ...] = ()
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    repeat_penalty: float = 1.0
    logprobs: int | None = None


@dataclass(frozen=True, slots=True)
class Sampling(SamplingParams):
    """The sampling parameters of one generation, with all defaults filled in.

    `request_id` is passed to a remote server for its logs. `max_tokens_is_explicit` is false if `max_tokens` was left unset and defaulted
    to the model's limit. `prefers_rerun` is as in `stream_rules`.
    """

    max_tokens: int
    request_id: str = field(default="", compare=False)
    max_tokens_is_explicit: bool = True
    origin: RequestOrigin = field(default=NO_ORIGIN, compare=False)
    prefers_rerun: bool = field(default=False, compare=False)

    @property
    def has_penalties(self) -> bool:
        return bool(self.presence_penalty or self.frequency_penalty or self.repeat_penalty != 1.0)


@dataclass(slots=True)
class KvCache:
    """A generation's exported KV cache: opaque bytes that only an engine with the same weights and settings (fingerprint) can restore."""

    fingerprint: str
    pieces: ByteChunks = field(repr=False)

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.pieces))

    def take(self, fingerprint: str) -> ByteChunks:
        """Return the KV cache's bytes and leave this object empty.

        `fingerprint` identifies the caller's engine, weights and settings. If the cache was made with different ones, return ().
        """
        taken, self.pieces = self.pieces, ()
        return taken if self.fingerprint == fingerprint else ()


@dataclass(frozen=True, slots=True)
class Paused:
    """The last event of a call whose response is not complete. Start the request again, on any server of the model, with `Resume.paused`.

    `shortage` is set if the KV cache cannot hold the request now. Otherwise its call has ended, with `tokens` of prompt and output,
    or 0 if the server had not counted them yet. `response` and `parser` are its state so far.
    """

    shortage: Shortage | None = None
    tokens: int = 0
    response: SegmentedResponse | None = None
    parser: StreamParser | None = None


@dataclass(frozen=True, slots=True)
class Resume:
    """The earlier output of an interrupted generation, from which an engine continues after a failover or migration.

    `text` is that of the `first_index` tokens that the caller has. `ids` is empty, because HTTP responses have no token ids. `fingerprint`
    identifies the engine and weights that started the generation, and `max_tokens` counts from that start. `state` is the transferred KV
    cache; an engine that lacks a usable one repeats the prefill. `paused` has the output since, on this worker.
    """

    first_index: int
    ids: tuple[int, ...] = ()
    text: str = ""
    fingerprint: str = ""
    policy: ResumePolicy = ResumePolicy.FAST
    state: KvCache | None = None
    paused: Paused | None = None


@dataclass(frozen=True, slots=True)
class PrefillProgress:
    """Prefill progress: `read` is the tokens processed so far and `of` the total. Emitted periodically during a long prefill."""

    read: int
    of: int


@dataclass(frozen=True, slots=True)
class Stalled:
    """Event: the engine has produced no output for longer than expected, so it is hung or very slow.

    If the caller closes the stream at this point, the generation runs on for a while, so that a retry can pick up its output.
    """

    why: str


@dataclass(frozen=True, slots=True)
class PrefillDone:
    """Event: the engine has finished the prefill of the prompt and, after a failover, of the output generated earlier.

    - `approximate_because`: why the output may differ from an uninterrupted run, or empty if it is exact.
    - `used_state`: the KV cache in `Resume.state` was restored, so almost no prefill was needed.
    - `request_export`: set if the engine can export its KV cache. Calling it with a size limit in bytes returns immediately; the generation
      then emits its pending tokens and ends with `Exported` instead of `Finished`.
    - `can_continue`: false if another worker could not continue this output, only rerun the request from the start.
    """

    prompt_tokens: int
    approximate_because: str = ""
    used_state: bool = False
    request_export: Callable[[int], None] | None = field(default=None, compare=False, repr=False)
    can_continue: bool = field(default=True, compare=False)


@dataclass(frozen=True, slots=True)
class GeneratedToken:
    """One output token. `id` is -1 if the engine does not report ids. `text` may be empty while a character is incomplete.

    `delta` is a JSON object with any non-text output (reasoning, tool calls, logprobs), or empty.
    """

    id: int
    text: str
    delta: str = ""


@dataclass(frozen=True, slots=True)
class Finished:
    """The last event of a generation that ran to completion.

    - `prompt_tokens`, `completion_tokens`: the server's token counts, or -1 to use the counts from earlier events.
    - `prompt_token_s`: prefill seconds per token if the engine has a prefix cache and reports timings, else 0.0.
    - `reuse`: what a model server said about its prefix cache. None for an engine that has no such cache.
    - `is_estimate`: a model server gave no counts.
    - `prefill_s`: the prefill time that the server reports, else 0.0.
    """

    reason: FinishReason
    prompt_tokens: int = -1
    completion_tokens: int = -1
    prompt_token_s: float = 0.0
    reuse: PromptReuse | None = field(default=None, compare=False)  # a cache does not change the result
    is_estimate: bool = field(default=False, compare=False)
    prefill_s: float = field(default=0.0, compare=False)
    cache_miss: PromptCacheMiss | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Exported:
    """The last event of a generation that moves to another worker. `state` is its KV cache; None if too large or the export failed."""

    state: KvCache | None


GenerationEvent = PrefillProgress | Stalled | PrefillDone | GeneratedToken | HttpChunk | Finished | Exported | Paused
Events = AsyncGenerator[GenerationEvent]


class UnloadFailed(Exception):
    """A model's memory was not freed. `is_usable` means that the model can still serve requests. Closing it again may succeed."""

    def __init__(self, why: str, *, is_usable: bool) -> None:
        super().__init__(why)
        self.is_usable = is_usable


class LoadedModel(Protocol):
    """A model in memory. `ModelHost` owns it and closes it on eviction."""

    @property
    def max_parallel(self) -> int:
        """The maximum number of concurrent generations, 1 or more. The worker never exceeds it."""

    @property
    def fingerprint(self) -> str:
        """Identifies the engine, weights and settings, as `name=value` pairs joined by ";". Equal strings mean equal output."""

    async def wait_lost(self) -> str:
        """Wait until the model becomes unusable without being closed, as when its process dies, and return why. May never return."""

    async def close(self) -> None:
        """Free the model's memory. Running generations end with EngineFailed. Idempotent. Raises UnloadFailed if it stays in use."""


class Generating(LoadedModel, Protocol):
    """A loaded model without an HTTP server. The worker translates chats and completions for it."""

    def generate(self, prompt: Prompt, sampling: Sampling, resume: Resume | None = None) -> AsyncGenerator[GenerationEvent]:
        """Generate a completion. Yield any `PrefillProgress`, then `PrefillDone`, the tokens, and finally `Finished`.

        A generation that migrates ends with `Exported` instead. `Stalled` may occur at any point. After a failover, `resume`
        holds the earlier output, and only new tokens are yielded.

        Raises InvalidField if the prompt is empty or too long, or is a chat that the model cannot render. Raises
        NoCapacity if the engine is busy, or EngineFailed, which affects other requests only if `is_model_lost` is set.
        """


@runtime_checkable
class HasModes(Protocol):
    """A loaded model whose server cannot do all its tasks with the same settings."""

    async def mode_for(self, request: UpstreamBody) -> bool | None:
        """Return the `ModelSpec.embeds` with which the model must restart for this request, or None if it can serve it as it is."""


@runtime_checkable
class Forwarding(Protocol):
    """A loaded model that has an HTTP server. Its engine's `EngineKind.routes` says which routes that serves."""

    def forward(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> Events:
        """Proxy an HTTP request. Yield `PrefillDone` for a stream, the response as `HttpChunk`s, then `Finished`, `Exported` or `Paused`.

        Raises NotServedHere if the caller should translate the request, and the errors of `Generating.generate`.
        """


class Engine(Protocol):
    """An inference backend, such as llama.cpp or an OpenAI-compatible server, that loads models from their configuration."""

    def expected_load_s(self, spec: ModelSpec) -> float:
        """Estimate the load time in seconds, for use until one is measured. Return 0.0 if the model is served remotely."""

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if `load` is certain to fail: a missing or corrupt file, an unreachable server, an unset API key.

        Takes a few seconds at most and loads no weights.
        """

    async def supports_chat(self, spec: ModelSpec) -> bool:
        """Return False if the model is known, without loading it, to have no chat template. Raises OSError."""

    async def load(self, spec: ModelSpec) -> LoadedModel:
        """Load a model. Raises ModelLoadFailed with the cause. Cancellation leaks nothing."""

    async def close(self) -> None:
        """Close all models that this engine loaded. Idempotent."""


@runtime_checkable
class CountsTokens(Protocol):
    """An engine without an HTTP server that lets the worker reject an overlong prompt before the load."""

    def min_tokens(self, prompt: str) -> int:
        """Return a cheap lower bound on the prompt's token count for any model, or 0 if unknown."""


@runtime_checkable
class ExternalEngine(Protocol):
    """An engine whose models run in servers that are not part of Roost. It reports their memory through `EngineContext.on_memory`."""

    def estimate_bytes(self, spec: ModelSpec) -> int | None:
        """Estimate the memory of a model with no configured `size`: 0 if unknown, or None if it uses none of this worker's memory."""

    def forget_failures(self) -> None:
        """Let models that kept crashing be started again without backoff. Called when an administrator reloads models.toml."""


@runtime_checkable
class Adoptable(Protocol):
    """A model in an external server, such as Ollama, that may already have been in memory when the worker asked to load it."""

    @property
    def was_resident(self) -> bool:
        """Whether the server already had the model in memory. If so, the time that loading took is not a valid load time sample."""


@dataclass(frozen=True, slots=True)
class ServerLoad:
    """The share of a server's KV cache that its running requests take, and the requests that wait in its own queue."""

    cache_fill: float = 0.0
    waiting: int = 0


@runtime_checkable
class OwnsCache(Protocol):
    """A loaded model whose server may manage a prefix cache by itself."""

    async def cache_tokens(self) -> int | None:
        """Ask the server how many tokens its cache holds. Return 0 if it does not say, and None if it has not responded."""

    async def server_load(self) -> ServerLoad | None:
        """Ask the server how busy it is. Return None if it does not say."""

    async def prompt_tokens(self, request: UpstreamBody) -> int:
        """Ask the server for the length of a request's prompt. Return 0 if it does not say. Raises EngineFailed."""


@runtime_checkable
class MayUseSpare(Protocol):
    """A loaded model whose server may have been a spare process."""

    @property
    def spare_use(self) -> SpareUse | None:
        """What the spare has done for the load, or None without one."""


@runtime_checkable
class InProcess(Protocol):
    """A loaded model that runs in a process started by the worker, so that the worker can measure that process's GPU memory."""

    @property
    def pid(self) -> int:
        """The PID of the model's process. If the model has several processes, the PID of their common ancestor."""

    @property
    def has_served(self) -> bool:
        """Whether the model's measured memory use can be taken as final. Some servers allocate more during their first request."""


@dataclass(frozen=True, slots=True)
class SleepUse:
    """What a server that can sleep takes outside the GPU, as measured.

    - `host_bytes`: the RAM of its processes, without the page cache; 0 if that cannot be measured.
    - `file_bytes`: its weights' file; 0 if it keeps its weights in RAM, or has not written them yet.
    - `cached_bytes`: the part of that file which is in the page cache.
    """

    host_bytes: int = 0
    file_bytes: int = 0
    cached_bytes: int = 0


@runtime_checkable
class Sleepable(Protocol):
    """A loaded model whose server can free its GPU memory, and later serve again without a start.

    After EngineFailed or a cancelled call, the server must be stopped.
    """

    @property
    def can_sleep(self) -> bool:
        """Whether the server was started with sleep enabled."""

    @property
    def can_write_weights(self) -> bool:
        """Whether the server can keep its weights in a file. Otherwise they go to RAM, which it may keep after a wake."""

    async def prepare_sleep(self, *, to_file: bool) -> None:
        """Write the weights' file in advance if `to_file`, or else delete it. Optional, and safe to cancel or to overlap a sleep."""

    async def sleep(self, *, to_file: bool) -> SleepUse:
        """Free the GPU memory. Keep the weights in a file if `to_file`, and otherwise in RAM. Raises EngineFailed."""

    async def wake(self) -> None:
        """Make the sleeping model ready for requests again, and check that it has not changed. Raises EngineFailed."""

    async def sleep_use(self) -> SleepUse:
        """Measure the server, whether it is awake, asleep or parked."""


@runtime_checkable
class Parkable(Protocol):
    """A model whose sleeping server the GPU's driver can checkpoint, so that it holds no GPU memory.

    After EngineFailed or a cancelled call, the server must be stopped.
    """

    @property
    def can_park(self) -> bool:
        """Whether the server is on one GPU, and the driver is not known to fail at this."""

    @property
    def can_move(self) -> bool:
        """Whether a parked server may be restored on another GPU of the same type."""

    async def park(self) -> SleepUse:
        """Move what the sleeping server keeps on its GPU to RAM. Raises EngineFailed."""

    async def unpark(self, device: str) -> None:
        """Restore the server, still asleep, on the GPU that `GpuSetup.devices` would name `device`. Raises EngineFailed."""
