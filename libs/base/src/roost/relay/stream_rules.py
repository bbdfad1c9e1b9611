"""When another server may continue a stream, and what has been sent of it. Gateways and workers share this. No IO.

A *continuation* appends the text already sent to the prompt, and is used only where it is known to be right: the request, the server and
the output so far (plain text, without tool calls or reasoning) must all allow it. Any other stream can only be rerun from its start.
So is one whose output a continuation would change (`prefers_rerun`). It is continued only if the rerun differs from what was sent.
"""

import enum
import zlib
from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from typing import Final

lazy import msgspec  # the library alone is installed without it, and needs only `Mobility`

from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, OPENAI, ModelSpec, may_have_http_server
from roost.relay.routes import CHAT, COMPLETIONS, Route
lazy from roost.relay.json_fields import Fields, is_set

BLOCK_BYTES: Final = 16 * 1024  # events repeat most of their bytes, so a block shrinks to about a twentieth


class Continues(enum.Flag):
    """The APIs on which a model server can continue a half-finished response."""

    NOTHING = 0
    COMPLETIONS = enum.auto()  # it applies no chat template to a prompt, unlike Ollama
    CHATS = enum.auto()  # it honours `continue_final_message`
    BOTH = COMPLETIONS | CHATS


# Keyed by `owned_by` in the server's model list. llama.cpp continues a chat only with some flags and templates.
CONTINUES_BY_OWNER: Final[Mapping[str, Continues]] = {"vllm": Continues.BOTH, "sglang": Continues.BOTH, "llamacpp": Continues.COMPLETIONS}

# Any other field may keep state across the response: a grammar restarts, and a tool or reasoning parser holds text back.
_STATELESS_FIELDS: Final = frozenset(
    {
        "cache_prompt", "cache_salt", "frequency_penalty", "ignore_eos", "logit_bias", "metadata", "min_p", "model", "n",
        "presence_penalty", "priority", "prompt_cache_key", "repeat_penalty", "repetition_penalty", "safety_identifier", "seed",
        "service_tier", "stop_token_ids", "store", "stream", "stream_options", "temperature", "top_k", "top_p", "user",
    }
)  # fmt: skip
# A continuation must rewrite these or, for `stop`, check them with `continues_at_stop_strings`.
REWRITTEN_FIELDS: Final = frozenset({"max_completion_tokens", "max_tokens", "messages", "prompt", "stop"})

RANDOM_SEEDS: Final = (None, -1, 2**32 - 1)  # with these, the server chooses one
# vLLM counts only the output for the first two, and SGLang for all. llama.cpp counts the last tokens, whether of prompt or output.
PENALTIES: Final = {"frequency_penalty": 0, "presence_penalty": 0, "repeat_penalty": 1, "repetition_penalty": 1}  # with neutral values

_MAX_STOP_BYTES: Final = 1024  # a longer field is not parsed
_FAILURES: Final = frozenset(
    {"error", "abort", "aborted", "cancelled", "canceled", "timeout", "network_error", "insufficient_system_resource", "unload"}
)


def is_failure(finish_reason: object) -> bool:
    """Return whether a response with this finish reason is incomplete. An unknown reason counts as a normal end."""
    return isinstance(finish_reason, str) and finish_reason.lower() in _FAILURES


def request_continues(fields: AbstractSet[str], last_role: str = "") -> bool:
    """Return whether a request that sets `fields` may be continued. A chat that ends with the assistant's message continues it already."""
    return fields <= _STATELESS_FIELDS and last_role != "assistant"


def prefers_rerun(given: Callable[[str], object], spec: ModelSpec) -> bool:
    """Return whether a continuation would change a request's output. `given` returns a field's value, or None.

    A continuation restarts the random numbers of a seed, and turns the output into prompt, which most servers do not penalize. It also
    rounds differently, which only an exact model minds.
    """
    if spec.is_exact or (given("seed") not in RANDOM_SEEDS and given("temperature") != 0):
        return True
    return spec.engine in (COMMAND, OPENAI) and any(given(name) not in (None, neutral) for name, neutral in PENALTIES.items())


def server_continues(continues: Continues, route: Route) -> bool:
    """Return whether a server with these abilities can continue a response on `route`."""
    return (route is CHAT and Continues.CHATS in continues) or (route is COMPLETIONS and Continues.COMPLETIONS in continues)


def continues_at_stop_strings(engine: str) -> bool:
    """Return whether an engine holds back whole tokens for a partial stop string. vLLM holds back characters, and may end inside one."""
    return engine == LLAMA_SERVER or not may_have_http_server(engine)


def has_long_stop(fields: Fields) -> bool:
    """Return whether a request has a stop string of several characters, for which a server holds text back."""
    if not is_set(fields, "stop"):
        return False
    if len(fields["stop"]) > _MAX_STOP_BYTES:
        return True
    try:
        stops = msgspec.json.decode(fields["stop"], type=str | list[str])
    except msgspec.DecodeError, UnicodeDecodeError:
        return True
    return any(len(one) > 1 for one in ([stops] if isinstance(stops, str) else stops))


class Mobility(enum.Enum):
    """What another worker could do with a response. Workers migrate by it, and routers fail over by it. Mirrors worker.proto."""

    CONTINUE = 0
    RERUN = 1  # from the start; that should give the same output, but may not
    NONE = 2

    def allows_move(self, *, is_worker_going: bool) -> bool:
        """Return whether to move the response. A rerun is a risk, so it is only for a worker that is stopping or dead."""
        return self is Mobility.CONTINUE or (self is Mobility.RERUN and is_worker_going)


def mobility_of(*, can_continue: bool, is_repeatable: bool) -> Mobility:
    if can_continue:
        return Mobility.CONTINUE
    return Mobility.RERUN if is_repeatable else Mobility.NONE


class SentLog:
    """A compressed copy of the server-sent events that one client has received, kept for failover."""

    __slots__ = ("_blocks", "_tail")

    def __init__(self) -> None:
        self._blocks: list[bytes] = []
        self._tail = bytearray()

    def add(self, events: bytes) -> None:
        """Append complete server-sent events to the log."""
        self._tail += events
        if len(self._tail) >= BLOCK_BYTES:
            self._blocks.append(zlib.compress(self._tail, 1))
            self._tail = bytearray()

    def read(self) -> bytes:
        """Return all logged server-sent events, decompressed."""
        return b"".join([*map(zlib.decompress, self._blocks), self._tail])

    def __bool__(self) -> bool:
        return bool(self._tail or self._blocks)
