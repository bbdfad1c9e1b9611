"""Querying a policy has no side effects; only committing its choice changes state."""

import ast
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from placement_cases import UNEQUAL, Case, idle_workers, timings, worker

import roost.scheduler.state.candidate as candidate_module
from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import DeadlineImpossible
from roost.scheduler.placer import Placer
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.registry import policy_names
from roost.scheduler.state.candidate import Candidate

STATE_FOLDER = Path(candidate_module.__file__).parent
QUERIES = 20


class RepeatableRandom(random.Random):
    """A repeatable random source."""

    def reset(self) -> None:
        self.seed(1)


@pytest.mark.parametrize("policy", policy_names())
@pytest.mark.parametrize("plane", ["central", "gossip"])
@pytest.mark.parametrize("waiting", [None, QueueState(3, 0.5, 4.0, can_send_commands=True)])
def test_querying_a_policy_changes_no_state(policy: str, plane: str, waiting: QueueState | None) -> None:
    """A policy that is queried repeatedly chooses the same sequence as one that is queried once."""

    def turns(times: int) -> list[str]:
        rng = RepeatableRandom()
        case = Case(policy, UNEQUAL)
        placer = Placer(case.view, policy, rng=rng, scheduler_id="d", is_view_shared=plane == "gossip")
        decided = []
        for number in range(12):
            model = "phi-2" if number % 3 else "llama-7b"
            for _ in range(times):
                rng.reset()
                placer._policy.choose(PlacementRequest("r", model), waiting)
            rng.reset()
            decided.append(placer.decide(PlacementRequest("r", model), 0.1 * number).worker_id)
        return decided

    assert turns(0) == turns(QUERIES)


@pytest.mark.parametrize("policy", policy_names())
def test_the_chosen_worker_is_among_the_considered_ones_with_its_cost(policy: str) -> None:
    case = Case(policy, idle_workers(5, "llama-7b"))
    choice = case.placer._policy.choose(PlacementRequest("r", "llama-7b"))
    assert isinstance(choice, Choice)
    assert (choice.cost is None) is (not choice.considered)
    assert choice.cost is None or choice.considered[choice.candidate][0] == choice.cost


def test_on_a_sidecar_round_robin_gives_each_worker_exactly_its_turn() -> None:
    case = Case("round-robin", idle_workers(4, "llama-7b"))
    sidecar = Placer(case.view, "round-robin", rng=random.Random(1), scheduler_id="g", is_view_shared=True)
    turns = [sidecar.decide(PlacementRequest("r", "llama-7b"), float(number)).worker_id for number in range(24)]
    assert turns == turns[:4] * 6
    assert Counter(turns) == dict.fromkeys(turns[:4], 6)


def test_a_rejected_request_does_not_advance_round_robin() -> None:
    measured = timings(llama_7b=(2.0, 0.0))
    workers = [worker(name, "llama-7b", queue_depth=50 * (name == "b"), busy_slots=1, timings=measured) for name in "abc"]
    case = Case("round-robin", workers)
    while case.decide().worker_id != "a":
        pass
    with pytest.raises(DeadlineImpossible):
        case.decide(deadline_s=0.001)
    assert case.decide().worker_id == "b"


def test_a_candidate_is_written_by_one_module() -> None:
    fields = set(Candidate.__slots__)
    writers = {(file.name, name) for file in STATE_FOLDER.rglob("*.py") for name in _written(ast.parse(file.read_text())) if name in fields}
    assert {file for file, _ in writers} == {"candidate.py"}, writers


def _written(module: ast.Module) -> Iterator[str]:
    """Return the attributes assigned on anything but `self`, and those assigned on `self` in `Candidate`."""
    own = {id(each) for node in ast.walk(module) if isinstance(node, ast.ClassDef) and node.name == "Candidate" for each in ast.walk(node)}
    for each in ast.walk(module):
        if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store):
            is_self = isinstance(each.value, ast.Name) and each.value.id == "self"
            if not is_self or id(each) in own:
                yield each.attr
