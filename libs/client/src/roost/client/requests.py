"""Generation options, validated before sending because protobuf's own errors are less helpful."""

from collections.abc import Callable, Sequence
from typing import Any, Final, TypedDict

from roost.client.codec import RESUME_POLICIES
from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.embedding import Embedding, Input
from roost.cluster.errors import InvalidField
from roost.cluster.limits import MAX_PROMPT_BYTES
from roost.cluster.names import check_model_name
from roost.flow.effects import Pause
from roost.flow.stream_events import ResumePolicy
from roost.v1 import worker_pb2

MAX_INT32 = 2**31 - 1
MAX_UINT32 = 2**32 - 1


class GenerateOptions(TypedDict, total=False):
    """Optional parameters of a generation. A sampling parameter of 0 (None for `seed`) uses the worker's default.

    - `logprobs` (0-20): add each token's log probability, and this many top alternatives, to its `delta`. None disables both.
    - `inherited_sampling`: the settings, such as "temperature", that the `llama-server` engine takes from the model's file or llama.cpp.
    - `max_attempts`: the most workers to try; default 4.
    - `timeout_s`: the total time, including queueing and retries. A request not expected to finish in time gets DeadlineImpossible.
    - `allow_queueing`: let the request wait in the scheduler if that beats every worker available now; default True.
    - `on_pause`: called before each backoff between scheduling attempts.
    - `resume`: how another worker continues the output if the worker dies after the first token; default FAST.
    - `silence_s`: how long a worker may be silent before it counts as lost; default 3, minimum 1.5.
    - `tenant`: the tenant to act for; only gateways and administrators may set it.
    - `owner`: whose prompt caches to use; default: the tenant's or the caller's. Only gateways and operators can name another's.
    - `tenant_weight`: that tenant's fair share of a worker, relative to other tenants; workers ignore it from other callers.
    - `asked_priority`: the requested priority, if the tenant's limit lowered it to `priority`.
    - `caller`: who the request is sent for, such as an API key's name; see `RoostClient.expire_model`.
    - `traceparent`: the W3C trace context under which schedulers and workers export their spans.
    - `unfit_models`: if the request names a group, its models that must not get it.
    - `reports_start`: the worker reports whether the request has to wait (`Accepted.is_waiting`), and then its start at once (Progress).
    - `background`: use only capacity that other requests leave. Output that could not be continued arrives once it is complete.
    - `background_wait_s`: how long such a request may wait before it gets NoCapacity; default 12 hours, on top of the default timeout.
    """

    max_tokens: int
    temperature: float
    top_p: float
    top_k: int
    seed: int | None
    stop: Sequence[str]
    presence_penalty: float
    frequency_penalty: float
    repeat_penalty: float
    logprobs: int | None
    inherited_sampling: Sequence[str]
    priority: int
    request_id: str
    max_attempts: int
    timeout_s: float | None
    allow_queueing: bool
    on_pause: Callable[[Pause], None]
    resume: ResumePolicy
    silence_s: float
    tenant: str
    tenant_weight: float
    owner: str
    asked_priority: int
    caller: str
    traceparent: str
    unfit_models: tuple[str, ...]
    reports_start: bool
    background: bool
    background_wait_s: float


# The options that are fields of GenerateRequest as they are.
_WIRE_OPTIONS: Final = frozenset(
    {
        "asked_priority", "background", "caller", "frequency_penalty", "inherited_sampling", "logprobs", "max_tokens", "owner",
        "presence_penalty", "priority", "repeat_penalty", "reports_start", "seed", "stop", "temperature", "tenant", "tenant_weight",
        "top_k", "top_p", "traceparent",
    }
)  # fmt: skip


def generate_request(
    model: str, prompt: Input | None, request_id: str, options: GenerateOptions, generation_id: bytes = b""
) -> worker_pb2.GenerateRequest:
    """Build the Generate request, without the per-attempt fields. Raises InvalidField for values that cannot be encoded."""
    chat = prompt if isinstance(prompt, Chat) else None
    text = prompt if isinstance(prompt, str) else ""
    embedding = prompt if isinstance(prompt, Embedding) else None
    if isinstance(prompt, str):
        check_prompt(prompt)
    for name, value, bound in (
        ("max_tokens", options.get("max_tokens", 0), MAX_INT32),
        ("top_k", options.get("top_k", 0), MAX_INT32),
        ("priority", options.get("priority", 0), MAX_INT32),
        ("seed", options.get("seed") or 0, MAX_UINT32),
        ("logprobs", options.get("logprobs") or 0, MAX_UINT32),
    ):
        if not 0 <= value <= bound:
            raise InvalidField(name, f"must be 0-{bound} (got {value})")
    given: dict[str, Any] = {name: option for name, option in options.items() if name in _WIRE_OPTIONS}
    try:
        return worker_pb2.GenerateRequest(
            request_id=request_id,
            model=check_model_name(model),
            prompt=text,
            generation_id=generation_id,
            messages=None if chat is None else map(_message_to_wire, chat.messages),
            chat_options_json="" if chat is None else chat.options,
            embed=None if embedding is None else embedding.inputs,
            dimensions=0 if embedding is None else embedding.dimensions,
            resume_policy=RESUME_POLICIES[options.get("resume", ResumePolicy.FAST)],
            **given,
        )
    except UnicodeEncodeError as error:
        raise InvalidField("request", f"has text that is not valid Unicode: {error.object[:40]!r}") from error


def _message_to_wire(message: ChatMessage) -> worker_pb2.ChatMessage:
    return worker_pb2.ChatMessage(role=message.role, content=message.content, more_json=message.more)


def check_prompt(prompt: str) -> None:
    """Raise InvalidField if the prompt is empty, too long or not valid Unicode."""
    if not prompt:
        raise InvalidField("prompt", "is empty; give the text to continue")
    try:
        size_bytes = len(prompt.encode())
    except UnicodeEncodeError as error:
        raise InvalidField("prompt", "is not valid Unicode text") from error
    if size_bytes > MAX_PROMPT_BYTES:
        raise InvalidField("prompt", f"has {size_bytes} bytes; at most {MAX_PROMPT_BYTES} are allowed")
