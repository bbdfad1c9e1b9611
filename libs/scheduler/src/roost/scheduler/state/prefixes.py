"""Remember which workers were lately sent which prompt prefixes and sessions.

This covers what workers' reports cannot: shared prefixes, the places where prompts diverge, requests that are still on their way, and the
conversations of workers that report none.
"""

import math
from collections import OrderedDict
from typing import Final, cast

from roost.cluster.decision import PlacementRequest
from roost.cluster.prefix import BLOCK_BYTES, NO_TEXT, TextBytes, block_ends
from roost.cluster.values import value

BLOCKS_PER_WORKER: Final = 16_384  # about 1,000 conversations of 5,000 tokens, which is more than a worker keeps
MAX_BLOCKS_TRACKED: Final = 65_536  # about 400 bytes each: 26 MB
UNREPORTED_FOR_S: Final = 300.0  # a chat's next turn usually comes sooner
MAX_SESSIONS_TRACKED: Final = 16_384
MAX_HOLDERS: Final = 8  # a prefix cached on more workers needs no special routing
LAST_BATCH_BYTES: Final = 2048  # llama.cpp takes a context checkpoint about this far before the end of each prompt

Key = tuple[str, int]


@value
class Visit:
    """The last request with some prefix that was sent to a worker, and what was then known of that worker."""

    sent_at: float
    loaded_by: float  # a model that became ready later has been reloaded
    epoch: int = 0
    prompt_bytes: int = 0
    last_mark: int = 0
    is_reported: bool = False  # the worker reports conversations, and has reported this one's last turn if it had one
    earlier: Earlier | None = None

    def alone(self) -> Visit:
        """Return the visit without its history."""
        return Visit(self.sent_at, self.loaded_by, self.epoch, self.prompt_bytes, self.last_mark, self.is_reported)


@value
class Earlier:
    """What a worker had of a prompt before a visit. Its last `visit` had shared `sent_length` with the prompt."""

    cached_length: TextBytes
    sent_length: TextBytes = NO_TEXT
    visit: Visit | None = None


class _Block:
    __slots__ = ("branches", "is_fork", "turn_length", "visits")

    def __init__(self) -> None:
        self.visits: dict[str, Visit] = {}
        self.branches = 0
        self.is_fork = False  # two prompts have diverged here
        self.turn_length = NO_TEXT  # the latest place up to here at which a prompt has ended


@value
class Rewind:
    """Where a prompt diverges from an earlier one: after a turn that ended at `turn_length`. With `is_fork`, others have done so too."""

    turn_length: TextBytes
    is_fork: bool


@value
class PrefixMatch:
    """What is known of a prompt.

    `holders` gives each worker's longest matching prefix, longest first. `length` is the longest of all. `branches` counts the
    earlier requests that went their own way from there: 0 for a conversation's own last turn, many for a shared system prompt.

    `rewound` has the holders whose last prompt went on differently.
    """

    holders: dict[str, tuple[TextBytes, Visit]]
    rewound: dict[str, Rewind]
    length: TextBytes = NO_TEXT
    branches: int = 0


class PrefixIndex:
    """Maps block hashes and sessions to workers, in LRU tables. Each model, LoRA adapter and owner has its own keys."""

    def __init__(self) -> None:
        self._blocks: OrderedDict[Key, _Block] = OrderedDict()
        self._sessions: OrderedDict[Key, str] = OrderedDict()
        self._unreported_at: dict[str, float] = {}  # when each worker that raises the limit on blocks last had a reason to

    def record(self, request: PlacementRequest, node_id: str, visit: Visit) -> None:
        """Record that the request was sent to the worker."""
        scope, table = _scope(request), self._blocks
        is_branch, has_matched = False, False
        new_blocks: list[_Block] = []
        ends = _ends_of(request)
        for at in range(len(request.prefix) - 1, -1, -1):  # reversed so that the most shared (first) blocks are evicted last
            key = (scope, request.prefix[at])
            block = table.get(key)
            if block is None:
                block = table[key] = _Block()
                if request.prefix_bytes - ends[at] <= LAST_BATCH_BYTES:
                    block.turn_length = ends[at]
                new_blocks.append(block)
                is_branch = True
            else:
                table.move_to_end(key)
                if is_branch and not has_matched:
                    _record_branch(ends, at, block, new_blocks)
                has_matched = True
            visits = block.visits
            visits.pop(node_id, None)
            visits[node_id] = visit
            if len(visits) > MAX_HOLDERS:
                del visits[next(iter(visits))]
        self._trim(node_id, visit)
        if request.session:
            self._sessions[scope, request.session] = node_id
            self._sessions.move_to_end((scope, request.session))
            if len(self._sessions) > MAX_SESSIONS_TRACKED:
                self._sessions.popitem(last=False)

    def withdraw(self, request: PlacementRequest, node_id: str, last_mark: int) -> None:
        """Forget that a request was sent to a worker that has given it back. What it was sent earlier stays."""
        scope = _scope(request)
        ends = _ends_of(request)
        for at in range(len(request.prefix) - 1, -1, -1):
            block = self._blocks.get((scope, request.prefix[at]))
            visit = None if block is None else block.visits.get(node_id)
            if block is None or visit is None or visit.last_mark != last_mark:
                continue
            earlier = visit.earlier
            if earlier is not None and earlier.visit is not None and ends[at] <= earlier.sent_length:
                block.visits[node_id] = earlier.visit
            else:
                del block.visits[node_id]

    def _trim(self, node_id: str, visit: Visit) -> None:
        """Drop the oldest blocks. Only workers with conversations that they do not report raise the limit."""
        workers = self._unreported_at
        has_space = len(workers) * BLOCKS_PER_WORKER < MAX_BLOCKS_TRACKED
        if not visit.is_reported and (has_space or node_id in workers):
            workers[node_id] = visit.sent_at
        elif workers.get(node_id, math.inf) + UNREPORTED_FOR_S < visit.sent_at:
            del workers[node_id]
        while len(self._blocks) > max(1, len(workers)) * BLOCKS_PER_WORKER:
            self._blocks.popitem(last=False)

    def lookup(self, request: PlacementRequest) -> PrefixMatch:
        """Return how much of the request's prompt each worker was sent before."""
        scope, prefix = _scope(request), request.prefix
        holders: dict[str, tuple[TextBytes, Visit]] = {}
        rewound: dict[str, Rewind] = {}
        last_matched: dict[str, int] = {}  # the block number, while no fork has been passed
        longest, branches = NO_TEXT, 0
        ends = _ends_of(request)
        for at in range(len(prefix) - 1, -1, -1):
            block = self._blocks.get((scope, prefix[at]))
            if block is None:
                continue  # prompts of different lengths have only some block ends in common
            length = ends[at]
            if not longest:
                longest, branches = length, block.branches
            if block.is_fork:  # the visits from here on may be those of other conversations
                last_matched.clear()
            for node_id, visit in block.visits.items():
                if node_id not in holders:
                    holders[node_id] = (length, visit)
                    last_matched[node_id] = at
                # A later turn has left its visit only in the larger blocks, so each of those is checked.
                if node_id in last_matched and _diverges(visit, ends, last_matched[node_id]):
                    matched = self._blocks[scope, prefix[last_matched.pop(node_id)]]
                    rewound[node_id] = Rewind(matched.turn_length, matched.is_fork)
            if len(holders) >= MAX_HOLDERS:
                break
        return PrefixMatch(holders, rewound, longest, branches)

    def worker_of_session(self, request: PlacementRequest) -> str:
        """Return the worker that was sent the last request of this request's session, or ""."""
        return self._sessions.get((_scope(request), request.session), "")

    def __len__(self) -> int:
        return len(self._blocks)


def _record_branch(ends: tuple[TextBytes, ...], at: int, block: _Block, new_blocks: list[_Block]) -> None:
    """Record that a request goes on with `new_blocks` after its block number `at`, which was known."""
    block.branches += 1
    block.is_fork = block.is_fork or any(_diverges(visit, ends, at) for visit in block.visits.values())
    for each in (block, *new_blocks):
        each.turn_length = max(each.turn_length, ends[at])


def _diverges(visit: Visit, ends: tuple[TextBytes, ...], at: int) -> bool:
    """Return whether an earlier prompt went on differently after the request's block number `at`, the last that the two share."""
    return visit.prompt_bytes >= ends[at + 1] + BLOCK_BYTES


def _ends_of(request: PlacementRequest) -> tuple[TextBytes, ...]:
    """Return the offsets at which the blocks of the request's prompt end, and one more for what may follow."""
    ends = block_ends(request.prefix_bytes)
    if ends:
        return cast("tuple[TextBytes, ...]", (*ends, ends[-1]))
    return tuple(map(TextBytes, range(BLOCK_BYTES, (len(request.prefix) + 2) * BLOCK_BYTES, BLOCK_BYTES)))


def _scope(request: PlacementRequest) -> str:
    model = request.adapter or request.model
    owner = request.cache_owner
    return model if owner is None else f"{model} {owner}"
