"""The address of a model server, and how long it may be silent before a request tries another worker. No IO."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.cluster.redaction import without_secrets
from roost.flow import config
from roost.flow.config import SILENCE_S
from roost.relay.routes import Headers

DEFAULT_TIMEOUT_S: Final = config.DEFAULT_TIMEOUT_S  # the longest silence; some servers load the model first
DEFAULT_FIRST_OUTPUT_TIMEOUT_S: Final = 3600.0  # a response that is not streamed is silent until its end
SOCKET_URL: Final = "http://localhost"  # of a server on a Unix socket
DEFAULT_CHECK_TIMEOUT_S: Final = 5.0  # even a busy server lists its models in milliseconds
MIN_LIMIT_S: Final = 1.0  # lower bound; a busy machine can pause this long
SUSPECTED_S: Final = 0.5  # for a server that has already stalled other requests
CHARACTER_S: Final = 0.004  # prefill time per character on the slowest usable machines
LONG_PREFILL_S: Final = 180.0  # what a long prompt may take even on a server that has been fast, perhaps only thanks to its prefix cache
OVERHEAD_CHARACTERS: Final = 1_000  # the fixed part of a TTFT, in prompt characters
TTFT_MULTIPLE: Final = 10  # the limit as a multiple of the recent TTFT
DECAY: Final = 0.9  # share of the slowest TTFT that remains after each new sample
STALLED_TTFT_WEIGHT: Final = 1.5 / TTFT_MULTIPLE  # weight of a TTFT that included a stall: the next limit is 1.5 times that TTFT
STALL_BACKOFF: Final = 4  # the limit grows by this factor after each stall of a request


@dataclass(frozen=True, slots=True)
class Server:
    """The address of an OpenAI-compatible server, parsed from a model's `source` setting such as "http://HOST:PORT/v1#MODEL"."""

    base_url: str
    model: str
    timeout_s: float
    check_timeout_s: float
    lists_all: bool
    request_query: str = ""  # appended to the URL of each inference request
    fields: Mapping[str, object] | None = None  # set in the body of each inference request, to select a LoRA adapter or none
    owner: str = ""  # `owned_by` in the server's model list, such as "vllm"
    first_output_timeout_s: float = DEFAULT_FIRST_OUTPUT_TIMEOUT_S  # replaces `timeout_s` until a request's first output
    kind: str = ""  # what its preset or command starts, such as "vllm"
    cache_scope: str = ""  # joins each request's salt, if the server's KV caches outlive it
    socket_path: str = ""  # the Unix socket to connect to, instead of the URL's host
    secret_path: str = ""  # the start of the URL's path, if that serves as the server's key

    @classmethod
    def of(cls, spec: ModelSpec, source: str = "") -> Server:
        """Parse the server's address and options from a model's configuration. `source` overrides the configured URL."""
        url, _, model = (source or spec.source).partition("#")
        return cls(
            base_url=url.rstrip("/"),
            model=model,
            timeout_s=float(spec.options.get("timeout_s", DEFAULT_TIMEOUT_S)),
            check_timeout_s=float(spec.options.get("check_timeout_s", DEFAULT_CHECK_TIMEOUT_S)),
            first_output_timeout_s=float(spec.options.get("timeout_s", DEFAULT_FIRST_OUTPUT_TIMEOUT_S)),
            lists_all=spec.options.get("listing", "complete") == "complete",
        )

    def __str__(self) -> str:
        """Return the URL without credentials."""
        return f"unix://{self.socket_path}" if self.socket_path else without_secrets(self.base_url.replace(self.secret_path, ""))

    @property
    def root_url(self) -> str:
        """The base URL without /v1, for the server's native routes."""
        return self.base_url.removesuffix("/v1")


class ServerKind(enum.Enum):
    """The servers whose differences Roost allows for."""

    LLAMA_CPP = enum.auto()
    VLLM = enum.auto()
    SGLANG = enum.auto()
    OTHER = enum.auto()

    @classmethod
    def of(cls, spec: ModelSpec, server: Server) -> ServerKind:
        """Recognize a loaded model's server by its engine, its preset, its command or its model list."""
        if spec.engine == LLAMA_SERVER or spec.preset == "llama.cpp" or server.owner == "llamacpp":
            return cls.LLAMA_CPP
        names = (spec.preset, server.owner, server.kind)
        if "vllm" in names:
            return cls.VLLM
        return cls.SGLANG if "sglang" in names else cls.OTHER

    @property
    def owns_cache(self) -> bool:
        """Whether it manages its prefix cache itself, and divides it by `cache_salt`."""
        return self in (ServerKind.VLLM, ServerKind.SGLANG)


def request_id_header(request_id: str) -> Headers:
    """Return the X-Request-Id header, or no header if the id is not a valid header value."""
    is_fit = request_id.isascii() and request_id.isprintable() and request_id == request_id.strip()
    return (("x-request-id", request_id),) if request_id and is_fit else ()


class TtftLimit:
    """Decides how long to wait for a server's first token, from its recent TTFT per prompt character.

    Until a TTFT has been measured, the timeout is `silence_s` plus an allowance per character.

    A long prefill, a model load or a queue looks like a hang. The limit therefore follows the server's recent TTFTs, or the prompt's length
    until a TTFT has been measured.
    """

    def __init__(self, silence_s: float = SILENCE_S) -> None:
        self._silence_s = silence_s
        self._character_s = 0.0

    def record_ttft(self, characters: int, took_s: float) -> None:
        """Record the TTFT, in seconds, of a prompt with this many characters."""
        self._character_s = max(DECAY * self._character_s, took_s / (OVERHEAD_CHARACTERS + characters))

    def ttft_limit_s(self, characters: int, *, is_suspected: bool = False) -> float:
        """Return the TTFT timeout in seconds for a prompt of this many characters.

        Set `is_suspected` if other requests to the server have already stalled. The timeout is then fixed at SUSPECTED_S.
        """
        if is_suspected:
            return SUSPECTED_S
        if not self._character_s:
            return self._silence_s + CHARACTER_S * characters
        return max(MIN_LIMIT_S, TTFT_MULTIPLE * self._character_s * (OVERHEAD_CHARACTERS + characters))

    def prefill_limit_s(self, characters: int) -> float:
        """Return how long the prefill of a prompt with this many characters may silence the whole server. A short prompt gets 0."""
        if characters <= OVERHEAD_CHARACTERS:
            return 0.0
        slowest_s = min(LONG_PREFILL_S, CHARACTER_S * (characters - OVERHEAD_CHARACTERS))
        return max(slowest_s, self.ttft_limit_s(characters))

    @staticmethod
    def token_gap_limit_s(ttft_s: float) -> float:
        """Return the stall timeout between tokens. It scales with the response's TTFT, since no token takes more work than the first."""
        return max(SILENCE_S, TTFT_MULTIPLE * ttft_s)
