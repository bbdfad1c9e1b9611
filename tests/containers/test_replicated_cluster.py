"""The compose cluster with three coordinators and three etcd: one of each may die. The tests run in this order."""

from __future__ import annotations

import pytest

from tests.containers.stack import COORDINATORS, STACK_DEADLINE_S, Stack, eventually
from tests.containers.stack_client import MODEL, all_live, generate

pytestmark = [
    pytest.mark.containers,
    pytest.mark.theory,  # several coordinators as processes are among the slow tests
    pytest.mark.timeout(STACK_DEADLINE_S),
    pytest.mark.xdist_group("stack"),
]  # the first test builds and starts the stack


@pytest.mark.sweep(0)
def test_every_coordinator_knows_every_worker(replicated_stack: Stack) -> None:
    for target in replicated_stack.targets:
        eventually(lambda target=target: all_live(replicated_stack, through=target), what=f"three workers at {target}")  # type: ignore[misc]
    assert generate(replicated_stack, MODEL).completion_tokens == 16


@pytest.mark.parametrize("service", [*COORDINATORS, "etcd-1"])
@pytest.mark.sweep(0)
def test_the_others_keep_serving_whichever_one_dies(replicated_stack: Stack, service: str) -> None:
    replicated_stack.compose("kill", service)
    assert generate(replicated_stack, MODEL).completion_tokens == 16
    replicated_stack.compose("up", "--detach", "--wait", "--no-build", service)
