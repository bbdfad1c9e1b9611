"""Commands and results survive a protobuf round trip."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.errors import InvalidField
from roost.scheduler_driver.admin.codec import (
    MAX_RESULT_TEXT,
    command_from_wire,
    command_to_wire,
    load_request_from_wire,
    result_from_wire,
    result_to_wire,
)
from roost.scheduler_driver.admin.commands import Cancel, Command, CommandResult, Drain, LoadModel, UnloadModel, UnpinModel
from roost.v1 import coordinator_pb2

models = st.text(alphabet="abc-._/:", min_size=1, max_size=20).map(lambda name: f"m{name}")
commands = st.builds(
    Command,
    st.text(min_size=1, max_size=40),
    st.one_of(
        st.builds(LoadModel, models, is_pinned=st.booleans()),
        st.builds(UnloadModel, models, when_free=st.booleans()),
        st.builds(UnpinModel, models),
        st.builds(Drain, is_resume=st.booleans(), grace_s=st.none() | st.floats(0, 86_400)),
        st.builds(Drain, grace_s=st.none() | st.floats(0, 86_400), restarts=st.booleans()),
        st.builds(Cancel, st.text(min_size=1, max_size=40)),
    ),
)
results = st.builds(
    CommandResult,
    st.text(max_size=40),
    code=st.integers(0, 16),
    message=st.text(max_size=200),
    reason=st.text(max_size=40),
    elapsed_s=st.floats(0, 1e6),
    unfinished=st.none() | st.integers(0, 2**32 - 1),
)


@given(commands)
def test_a_command_survives_a_round_trip(command: Command) -> None:
    assert command_from_wire(command_to_wire(command)) == command


@given(results)
def test_a_result_survives_a_round_trip(result: CommandResult) -> None:
    assert result_from_wire(result_to_wire(result)) == result


@pytest.mark.parametrize("elapsed_s", [-1.0, math.inf, math.nan])
def test_a_result_with_an_invalid_duration_is_rejected(elapsed_s: float) -> None:
    with pytest.raises(InvalidField, match=r"result\.elapsed_s"):
        result_from_wire(coordinator_pb2.CommandResult(elapsed_s=elapsed_s))


def test_a_long_worker_message_is_truncated() -> None:
    assert len(result_from_wire(coordinator_pb2.CommandResult(message="x" * 9_000)).message) == MAX_RESULT_TEXT


def test_a_command_of_another_version_is_rejected() -> None:
    with pytest.raises(InvalidField, match="action"):
        command_from_wire(coordinator_pb2.Command(command_id="c"))


def test_a_model_without_a_name_is_rejected_before_anything_is_done() -> None:
    with pytest.raises(InvalidField, match="model"):
        command_from_wire(coordinator_pb2.Command(unload_model=coordinator_pb2.UnloadModelCommand()))


def test_one_worker_may_be_asked_for_several_replicas() -> None:
    request = load_request_from_wire(coordinator_pb2.LoadModelRequest(model="m", replicas=2, worker_id="w"))
    assert (request.replicas, request.worker_id) == (2, "w")
