"""What the worker asks of an engine. Every implementation passes `tests/engines/test_engine_suite.py`.

An engine turns a catalogue entry into a `LoadedModel`; a `LoadedModel` turns a prompt into numbered tokens. Loading and closing
never block the event loop; closing an async generator early (`aclose`) frees what the generation held within one token.
"""

from __future__ import annotations

import enum
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from typing import Final, Protocol, runtime_checkable

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Prompt
from roost.cluster.embedding import Embedding
from roost.worker.engines.byte_chunks import Pieces

READING_S: Final = 0.5  # how far apart it is told that the prompt is still being read
NO_CHAT_TEMPLATE: Final = (
    "need a chat template, and this model has none: ask for a model that was trained to chat, set options.chat_template in models.toml, "
    "or send a prompt (/v1/completions)"
)

NO_EMBEDDINGS: Final = (
    "cannot be embedded by this model: ask for one that an OpenAI-compatible server has, or have llama-server run its file with "
    "options.pooling in models.toml"
)


class FinishReason(enum.Enum):
    """Why a generation ended."""

    STOP = "stop"
    LENGTH = "length"
    TOOL_CALLS = "tool_calls"
    CONTENT_FILTER = "content_filter"


class ResumePolicy(enum.Enum):
    """What is wanted of a continued generation; see ResumePolicy in worker.proto."""

    EXACT = "exact"
    FAST = "fast"
    NEVER = "never"


@dataclass(frozen=True, slots=True)
class Sampling:
    """How tokens are chosen. `temperature` 0.0 is greedy; `top_k` 0 and `top_p` 1.0 do not cut; `seed` None is the engine's choice.

    The penalties look at the generated tokens, not at the prompt; 0.0 (and 1.0 for `repeat_penalty`) are none. With `logprobs` each token's
    `delta` tells how likely it was, and so many of the most likely ones (`logprobs.py`). `request_id` changes nothing: a server elsewhere
    has it in its own log. `is_bound_asked_for`: whether `max_tokens` is what somebody wants, and not only the most that there may be.
    """

    max_tokens: int
    temperature: float = 0.0
    top_p: float = 1.0
    top_k: int = 0
    seed: int | None = None
    stop: tuple[str, ...] = ()
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    repeat_penalty: float = 1.0
    logprobs: int | None = None
    request_id: str = field(default="", compare=False)
    is_bound_asked_for: bool = True

    @property
    def has_penalties(self) -> bool:
        return bool(self.presence_penalty or self.frequency_penalty or self.repeat_penalty != 1.0)


@dataclass(slots=True)
class KvCache:
    """All that an engine knows of a generation, as it leaves it: bytes that only an engine of the same fingerprint can read."""

    fingerprint: str
    pieces: Pieces = field(repr=False)

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.pieces))

    def take(self, fingerprint: str) -> Pieces:
        """The bytes, once, so that a generation does not hold all its life what it began with; none where they are of another engine."""
        taken, self.pieces = self.pieces, ()
        return taken if self.fingerprint == fingerprint else ()


@dataclass(frozen=True, slots=True)
class Resume:
    """Where a generation is taken up again: what was told of it so far, by whom, and how it is to go on.

    `ids` are all `first_index` tokens, or empty where the engine that told them gave none; `text` is theirs, as far as it was told.
    `fingerprint` is that of the engine that began. The sampling is the one of the whole generation: `max_tokens` counts from its start.
    `state` is what the engine before left of it, None where nothing came: an engine that cannot use it reads everything again.
    """

    first_index: int
    ids: tuple[int, ...] = ()
    text: str = ""
    fingerprint: str = ""
    policy: ResumePolicy = ResumePolicy.FAST
    state: KvCache | None = None


@dataclass(frozen=True, slots=True)
class PrefillProgress:
    """So many of so many tokens have been read; told now and then before PromptRead where reading takes long."""

    read: int
    of: int


@dataclass(frozen=True, slots=True)
class Stalled:
    """Nothing has come for longer than it takes: what computes hangs, or is only slow.

    A generation that is closed here goes on for a while: whoever asks for the same again has what came meanwhile.
    """

    why: str


@dataclass(frozen=True, slots=True)
class PrefillDone:
    """The prompt has this many tokens, and it and all that is resumed from has been read.

    `approximate_because` says why what follows may differ from what the undisturbed generation would have told; empty: it does not.
    `used_state`: it goes on from `Resume.state`, and next to nothing was read. `leave`, of an engine that can give a state away, has the
    generation end with `Exported` in place of `Finished`, after the tokens that were made already and with a state of at most so many bytes; it
    returns at once. `can_continue` is false if another worker could only rerun the request, which may fail.
    """

    prompt_tokens: int
    approximate_because: str = ""
    used_state: bool = False
    leave: Callable[[int], None] | None = field(default=None, compare=False, repr=False)
    can_continue: bool = field(default=True, compare=False)


@dataclass(frozen=True, slots=True)
class GeneratedToken:
    """One token. `id` is -1 where the engine does not tell; `text` may be empty while a character is incomplete.

    `delta` is what was said beside the text (reasoning and calls of tools by a server's own chat API, logprobs): a JSON object, or empty.
    """

    id: int
    text: str
    delta: str = ""


@dataclass(frozen=True, slots=True)
class Finished:
    """Last event of a generation that was not cancelled.

    `prompt_tokens` is -1, or the count where an engine learns it only at the end (its PromptRead then said 0). `completion_tokens` is
    -1 where each GeneratedToken was one token, or the count where the engine was told it: a server may send several at once.
    `prompt_token_s` is what reading a token of the prompt took, where the engine keeps prompts' beginnings and tells; else 0.0.
    """

    reason: FinishReason
    prompt_tokens: int = -1
    completion_tokens: int = -1
    prompt_token_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Exported:
    """Last event of a generation that was told to leave. `state` None: it could not be taken out, or would be too large."""

    state: KvCache | None


GenerationEvent = PrefillProgress | Stalled | PrefillDone | GeneratedToken | Finished | Exported


class LoadedModel(Protocol):
    """Weights in memory. Owned by the model cache, which closes it when it evicts it."""

    @property
    def max_parallel(self) -> int:
        """Generations it can run at once, 1 or more; the worker asks for no more than this."""

    @property
    def fingerprint(self) -> str:
        """All that text depends on beside the request, as `name=value` parts joined by ";": equal ones give equal text."""

    def generate(self, prompt: Prompt, sampling: Sampling, resume: Resume | None = None) -> AsyncGenerator[GenerationEvent, None]:
        """PromptRead (Reading before it where that takes long), then GeneratedToken for each token, then Finished (or Left).

        Stalled may come between them.

        A `Chat` is written down by the model's template, or given to a server's own chat API; InvalidField("messages") where there is
        neither, and `Chat.refuse_all_but_text` for what no template can do.
        With `resume` the tokens from `resume.first_index` on, and nothing of those before it. Raises InvalidField (too long for the
        context, nothing to read, unknown ids), NoCapacity (it is busy), EngineFailed (this generation broke; the model and what else
        runs on it are lost only if the error says so).
        """

    async def wait_lost(self) -> str:
        """Returns, with the reason, when the weights are gone without `close` (a child died). May never return."""

    async def close(self) -> None:
        """Frees the memory. Generations still running end with EngineFailed. Idempotent."""


@runtime_checkable
class Embedder(Protocol):
    """A loaded model that has embeddings, too."""

    def embed(self, embedding: Embedding, request_id: str) -> AsyncGenerator[GenerationEvent, None]:
        """PromptRead, a GeneratedToken for each input with the embedding in its `delta`, Finished. Raises as `LoadedModel.generate`."""


class Engine(Protocol):
    """Makes loaded models out of catalogue entries."""

    def expected_load_s(self, spec: ModelSpec) -> float:
        """Seconds a load of `spec` takes before one was measured; 0.0 where nothing is loaded here."""

    def least_tokens(self, prompt: str) -> int:
        """So many tokens has the prompt at least, whatever the model; 0 where nothing is known. Cheap."""

    async def check(self, spec: ModelSpec) -> None:
        """Raises ModelLoadFailed for what can be seen to make `load` fail before anything is loaded: a missing or broken file, a
        server that does not answer, a key that is not set. Cheap: seconds at most, and no memory for weights.
        """

    async def has_chats(self, spec: ModelSpec) -> bool:
        """False if it can be seen before the model is loaded that it has nothing to write conversations down by. Raises OSError."""

    async def load(self, spec: ModelSpec) -> LoadedModel:
        """Raises ModelLoadFailed, naming what is wrong with the source. Cancelling it leaves nothing behind."""

    async def close(self) -> None:
        """Closes everything it loaded. Idempotent."""
