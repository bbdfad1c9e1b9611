"""A trace whose prompts have block ids, and the settings of its replay."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from roost.sim.prefixes import BlockIds

DEFAULT_AGENTS: Final = 32


class TracedRequest(NamedTuple):
    """A request of a trace. It is sent at `arrival_s` or, in a conversation, `pause_s` after the step before it has ended."""

    model: str
    prompt_tokens: int
    output_tokens: int
    blocks: BlockIds
    arrival_s: float = 0.0
    pause_s: float = 0.0
    calls_tool: bool = False


@dataclass(frozen=True, slots=True)
class Subagents:
    """A step in which these conversations run side by side, while their parent waits."""

    conversations: tuple[TracedConversation, ...]


type TracedConversation = Sequence[TracedRequest | Subagents]


@dataclass(frozen=True, slots=True, kw_only=True)
class PrefixTrace:
    """Either `requests` in order of arrival, or `conversations` for a closed loop. Change its settings with `dataclasses.replace`.

    - `speed` divides arrival times and pauses.
    - `system_tokens`: this many leading tokens are the same in all prompts. No prompt gets longer.
    - `max_prompt_tokens`: a longer request is left out, with the rest of its conversation.
    - `agents`: the conversations that run at a time. Their starts are spread over `ramp_s`.
    - `max_pause_s` caps the recorded pauses, which last up to hours. None keeps them.
    - `token_bytes`: the text's bytes per token, which clients hash; 0.0 for 4.
    """

    requests: Sequence[TracedRequest] = field(default=(), repr=False)
    conversations: Sequence[TracedConversation] = field(default=(), repr=False)
    speed: float = 1.0
    system_tokens: int = 0
    max_prompt_tokens: int | None = None
    agents: int = DEFAULT_AGENTS
    ramp_s: float = 60.0
    max_pause_s: float | None = 60.0
    token_bytes: float = 0.0

    @property
    def models(self) -> tuple[str, ...]:
        """The trace's model names, most requested first."""
        counts = Counter(request.model for request in requests_in([self.requests, *self.conversations]))
        return tuple(sorted(counts, key=lambda name: (-counts[name], name)))

    def is_too_long(self, request: TracedRequest) -> bool:
        """Return whether the replay leaves this request out."""
        return self.max_prompt_tokens is not None and request.prompt_tokens > self.max_prompt_tokens


def requests_in(conversations: Iterable[TracedConversation]) -> Iterator[TracedRequest]:
    """Yield the requests of the conversations and of their subagents."""
    for conversation in conversations:
        for step in conversation:
            if isinstance(step, Subagents):
                yield from requests_in(step.conversations)
            else:
                yield step
