"""A decider's desk, without a wire."""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel
from roost.placement.decider import Decider
from roost.placement.request import PlacementRequest
from roost.placement.terms import Terms
from roost.service.scheduler.conversation import Answer, Question
from roost.service.scheduler.desk import Desk
from roost.service.scheduler.shell import DeciderShell
from roost.service.streams import PeerGone, Rest, StopSignal


async def test_a_stream_that_ends_as_a_question_begins_to_wait_leaves_nobody_waiting() -> None:
    view = ClusterView(catalogue=[CatalogueModel("sim-a", "simulated", 1)])
    decider, answers = Decider(view, Terms("c1"), rng=random.Random(1)), list[Answer]()
    shell = DeciderShell(decider, clock=time.monotonic)

    async def each(take: Callable[[Question], Rest | None]) -> None:
        assert take(Question("r1", PlacementRequest("r1", "sim-a", may_queue=True))) is None
        assert decider.waiting.count == 1
        raise PeerGone

    await Desk(shell, stop=StopSignal("the test")).stream(each, answers.append)
    shell.close()
    assert (decider.waiting.count, answers) == (0, [])
