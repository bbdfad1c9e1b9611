"""What `KvCacheManager` knows of each slot, and of each request that has a part of the cache."""

import enum
from collections import deque
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from roost.cluster.prefix import TOKEN_BYTES
from roost.worker.conversations.matching import EMPTY, UNKNOWN, Conversation, Owner, SlotContent
from roost.worker.kvcache.admission import Allowance
from roost.worker.kvcache.effects import CacheRequest, Erase, SavedFile, Step

AdapterScales = tuple[tuple[int, float], ...]
"""The number and scale of each LoRA adapter that a request has named."""


class SlotStatus(NamedTuple):
    """Whether a slot is running a request, its tokens (-1 if its server does not say), and the adapters of its last request."""

    is_busy: bool
    tokens: int
    adapters: AdapterScales = ()


class Ending(enum.Enum):
    """How a request has left the cache."""

    UNSENT = enum.auto()  # the server has not run it
    COMPLETE = enum.auto()
    CUT = enum.auto()  # it was cancelled or paused, and the server may go on for a while
    DAMAGED = enum.auto()  # its slot may hold anything


class CallOutcome(NamedTuple):
    """How a call has ended, and the server's last counts; -1 if it has sent none."""

    ending: Ending
    prompt_tokens: int = -1
    output_tokens: int = -1


@dataclass(eq=False, slots=True)
class CacheSlot:
    """One of the server's parallel sequences. The first of `steps` is under way, and the others follow.

    While a request runs in it, `content` is what the request found there.
    """

    number: int
    content: SlotContent = EMPTY
    user: CacheAllocation | None = None
    steps: deque[Step] = field(default_factory=deque)
    erased_cells: int = 0  # that are in use until an Erase has ended
    is_busy: bool = False  # the server was last seen running an unpinned request in it
    epoch: int = 0  # the table's, when a request last came or went

    @property
    def is_erasing(self) -> bool:
        return any(isinstance(step, Erase) for step in self.steps)

    @property
    def cells(self) -> int:
        """The cells that it takes, or will soon take. The server frees a slot's old tokens only when it gets to the new prompt."""
        return max(self.kept_cells, self.erased_cells)

    @property
    def kept_cells(self) -> int:
        """Its `cells` once its steps have ended."""
        return max(self.content.cells, 0 if self.user is None else self.user.cells)


class AllocationStage(enum.Enum):
    """How far an admitted request has come."""

    WAITING = enum.auto()  # for saves, erases or its restore
    READY = enum.auto()  # it may make its call
    SENT = enum.auto()
    PAUSING = enum.auto()


@dataclass(eq=False, slots=True)
class CacheAllocation:
    """A request's part of the cache. It has `used_cells`, and `cells` with its margin. An unpinned request has no `slot`.

    - `is_continuable`: a pause costs it only time.
    - `to_restore`: the file that it starts from, until that has been read. It then expects to reuse `shared_tokens`.
    - `has_begun`: the server has shown that it runs the call.
    """

    request: CacheRequest
    allowance: Allowance
    slot: CacheSlot | None
    cells: int
    used_cells: int
    promised_cells: int
    is_continuable: bool
    stage: AllocationStage = AllocationStage.WAITING
    to_restore: SavedFile | None = None
    restored: SavedFile | None = None
    shared_tokens: int = 0
    output_tokens: int = 0
    has_begun: bool = False
    holds_tool_call: bool = False

    @property
    def firm_cells(self) -> int:
        """The cells that pausing plain text would not free."""
        return 0 if self.is_continuable else max(self.cells, self.promised_cells)

    @property
    def may_take_slots(self) -> bool:
        """Whether the server may still start a part of the request in a slot of its choice."""
        if self.slot is not None or self.stage is AllocationStage.WAITING:
            return False
        return not self.has_begun or self.request.claim.prompts > 1


def content_after(request: CacheRequest, found: SlotContent, cells: int, outcome: CallOutcome) -> SlotContent:
    """Return what a slot holds after a request that `found` this in it, and has taken at most `cells`."""
    prompt = request.prompt
    is_counted = min(outcome.prompt_tokens, outcome.output_tokens) >= 0
    has_run = is_counted or outcome.ending is Ending.COMPLETE
    if outcome.ending is Ending.UNSENT:
        return found
    if outcome.ending is Ending.DAMAGED or (not has_run and is_foreign(found, prompt.owner)):
        return UNKNOWN._replace(cells=cells)
    if is_counted:
        conversation = replace(prompt, prompt_tokens=outcome.prompt_tokens, tokens=outcome.prompt_tokens + outcome.output_tokens)
    else:
        tokens = _estimated_tokens(prompt, found.conversation)
        conversation = replace(prompt, prompt_tokens=tokens, tokens=tokens)
    if outcome.ending is Ending.COMPLETE and is_counted:
        return SlotContent(conversation, cells=conversation.tokens, is_counted=True, use=request.use)
    return SlotContent(conversation, cells=cells, is_cut=outcome.ending is Ending.CUT, use=request.use)


def _estimated_tokens(prompt: Conversation, before: Conversation | None) -> int:
    """Return a prompt's length. If it was not counted, the slot's last prompt shows how long a token is."""
    if prompt.prompt_tokens:
        return prompt.prompt_tokens
    if before is not None and before.text:
        return len(prompt.text) * before.prompt_tokens // len(before.text)
    return len(prompt.text) // TOKEN_BYTES


def recounted(content: SlotContent, status: SlotStatus | None, *, is_server_busy: bool) -> SlotContent:
    """Return a slot's content once the server has said how far its cancelled request has come.

    A busy server may not even have begun such a request, and notices late that its caller has gone. So the cells stay until it is idle.
    """
    if status is None or status.tokens < 0 or content.conversation is None:
        return content._replace(is_cut=False)
    conversation = replace(content.conversation, tokens=status.tokens)
    cells = max(content.cells, status.tokens) if is_server_busy or content.is_doubtful else status.tokens
    if conversation != content.conversation:
        content = content._replace(conversation=conversation, is_saved=False)
    return content._replace(cells=cells, is_cut=is_server_busy)


def doubted(content: SlotContent, owner: Owner) -> SlotContent:
    """Return what is known of a slot that a request of `owner` may have used."""
    if content is EMPTY:
        return SlotContent(Conversation(owner), is_doubtful=True)
    if is_foreign(content, owner):
        return UNKNOWN._replace(cells=content.cells)
    return content._replace(is_doubtful=True)


def is_foreign(content: SlotContent, owner: Owner) -> bool:
    """Return whether a slot may hold another owner's tokens."""
    return content is not EMPTY and (content.conversation is None or content.conversation.owner != owner)
