"""The client against stand-ins: its requests, its retries and its results."""

import asyncio
import random
import socket
import time
from contextlib import aclosing

import pytest
from client_peers import StandInCluster, WorkerScript
from dropping_proxy import proxy_to
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_port

from roost.client import (
    CallTimedOut,
    ClusterUnreachable,
    GenerationInterrupted,
    ModelForecast,
    NoWorkerTookIt,
    Plane,
    PlannedAction,
    PlannedStep,
)
from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.decision import Action
from roost.cluster.errors import (
    DeadlineImpossible,
    EngineFailed,
    InvalidField,
    ModelLoadFailed,
    NoCapacity,
    NoWorkers,
    ServerStopping,
    UnknownModel,
    WorkerDraining,
)
from roost.cluster.worker_state import CacheResult, Liveness
from roost.flow.config import MIN_SILENCE_S, SILENCE_S
from roost.flow.effects import Pause
from roost.flow.stream_events import Accepted, Completed, Exactness, FinishReason, Phase, Progress, Resumed, ResumePolicy, Timings, Usage
from roost.gateway.router.messages import Scheduled
from roost.gateway.text_client import GenerateOptions, TextClient, Token
from roost.v1 import coordinator_pb2, worker_pb2


def client_of(cluster: StandInCluster, timeout_s: float = 5.0) -> TextClient:
    return TextClient(
        cluster.scheduler.address, timeout_s=timeout_s, rng=random.Random(7), dial_worker=cluster.dial, dial_decider=cluster.dial
    )


async def test_schedule_returns_the_decision_with_its_reason(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    async with client_of(cluster) as client:
        decision = await client.schedule("llama-7b", priority=3, request_id="r1", excluded=["worker-9"], deadline_s=2.5)
    assert (decision.worker_id, decision.action, decision.plane) == ("worker-1", Action.SERVE, Plane.CENTRAL)
    assert decision.reason == "worker-1 has llama-7b ready"
    assert decision.request_id == "r1"
    sent = cluster.scheduler.requests[0]
    assert (sent.priority, list(sent.excluded_workers), sent.deadline_s) == (3, ["worker-9"], 2.5)


async def test_an_unknown_model_comes_back_as_the_error_that_was_raised(cluster: StandInCluster) -> None:
    async with client_of(cluster) as client:
        with pytest.raises(UnknownModel) as caught:
            await client.schedule("lama-7b")
    assert caught.value.nearest == ("llama-7b",)


async def test_a_bad_priority_is_rejected_before_anything_is_sent(cluster: StandInCluster) -> None:
    async with client_of(cluster) as client:
        with pytest.raises(InvalidField, match="priority"):
            await client.schedule("llama-7b", priority=11)
    assert not cluster.scheduler.requests


async def test_a_generation_is_scheduled_accepted_numbered_and_completed(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    async with client_of(cluster) as client:
        events = [event async for event in client.generate("llama-7b", "Say hello", max_tokens=3, seed=0)]
    assert [type(event) for event in events] == [Scheduled, Accepted, Token, Token, Token, Completed]
    assert [event.text for event in events if isinstance(event, Token)] == ["Hello", ",", " world"]
    assert events[1] == Accepted(cluster.scheduler.requests[0].request_id, "worker-1", CacheResult.HIT, 2)


async def test_the_worker_receives_the_decision_and_the_options(cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("worker-1")
    async with client_of(cluster) as client:
        await client.generate_text("llama-7b", "Hi", request_id="r7", seed=0, stop=["\n"], temperature=0.5, top_p=0.9, top_k=40, priority=2)
    sent = worker.requests[0]
    assert (sent.request_id, sent.decision_id, sent.model, sent.priority) == ("r7", "decision-1", "llama-7b", 2)
    assert 0 <= sent.waited_s < 5
    [(prompt, sampling, _)] = worker.calls
    assert (prompt, sampling.seed, sampling.temperature, sampling.top_p, sampling.top_k, sampling.stop) == ("Hi", 0, 0.5, 0.9, 40, ("\n",))


async def test_a_complete_generation_reports_how_it_was_served(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    async with client_of(cluster) as client:
        generation = await client.generate_text("llama-7b", "Say hello")
    assert generation.text == "Hello, world"
    assert (generation.worker_id, generation.attempts, generation.cache) == ("worker-1", 1, CacheResult.HIT)
    assert (generation.usage, generation.timings) == (Usage(4, 3), Timings(0.25, 0.5, 0.125, 1.0))
    assert generation.finish_reason is FinishReason.LENGTH
    assert generation.timings.time_to_first_token_s == 0.875


@pytest.mark.parametrize(
    "failure",
    [
        WorkerScript(rejection=WorkerDraining("worker-1")),
        WorkerScript(rejection=NoCapacity("the queue of worker-1 is full", 30.0)),
        WorkerScript(rejection=EngineFailed("llama-7b", "the child died")),
        WorkerScript(rejection=ModelLoadFailed("llama-7b", "the file is corrupt")),
        WorkerScript(breaks_at_once=True),
        WorkerScript(breaks_after=0),
        WorkerScript(tokens=(), ends_without_completion=True),
    ],
    ids=[
        "draining",
        "full",
        "engine failed",
        "cannot be loaded",
        "unavailable",
        "broken off",
        "ended without a completion",
    ],
)
async def test_a_worker_that_fails_before_the_first_token_is_excluded(cluster: StandInCluster, failure: WorkerScript) -> None:
    first = await cluster.add_worker("worker-1", failure)
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client:
        generation = await client.generate_text("llama-7b", "Say hello", request_id="r1")
    assert (generation.text, generation.worker_id, generation.attempts) == ("Hello, world", "worker-2", 2)
    assert len(first.requests) == 1
    assert [(request.request_id, list(request.excluded_workers)) for request in cluster.scheduler.requests] == [
        ("r1", []),
        ("r1", ["worker-1"]),
    ]


async def test_an_unreachable_worker_is_excluded(cluster: StandInCluster, dead_address: str) -> None:
    cluster.scheduler.workers["worker-1"] = dead_address
    cluster.scheduler.workers["worker-0"] = ""
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client:
        events = [event async for event in client.generate("llama-7b", "Say hello")]
    scheduled = [event for event in events if isinstance(event, Scheduled)]
    assert [event.decision.worker_id for event in scheduled] == ["worker-1", "worker-0", "worker-2"]
    assert scheduled[1].previous.startswith(f"worker-1: {dead_address} ")
    assert scheduled[2].previous.startswith("worker-0: ")
    assert "address" in scheduled[2].previous


async def test_a_worker_that_is_killed_before_the_first_token_is_excluded(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1", WorkerScript(hangs_after=0))
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client, aclosing(client.generate("llama-7b", "Say hello")) as events:
        names = []
        async for event in events:
            if isinstance(event, Accepted):
                names.append(event.worker_id)
                if event.worker_id == "worker-1":
                    await cluster.servers["worker-1"].stop(None)
    assert names == ["worker-1", "worker-2"]


async def test_a_stream_whose_worker_is_lost_resumes_elsewhere_from_its_last_token(cluster: StandInCluster) -> None:
    first = await cluster.add_worker("worker-1", WorkerScript(breaks_after=2, fingerprint="engine=e"))
    second = await cluster.add_worker("worker-2", WorkerScript(fingerprint="engine=e"))
    async with client_of(cluster) as client:
        events = [event async for event in client.generate("llama-7b", "Say hello")]
    assert [event for event in events if isinstance(event, Token)] == [Token(0, "Hello"), Token(1, ","), Token(2, " world")]
    assert [event for event in events if isinstance(event, Resumed)] == [Resumed("worker-1", "worker-2", 2, Exactness.EXACT)]
    completed = events[-1]
    assert isinstance(completed, Completed)
    assert (completed.resumes, completed.exactness, completed.usage.completion_tokens) == (1, Exactness.EXACT, 3)
    assert list(cluster.scheduler.requests[1].excluded_workers) == ["worker-1"]
    (begun,), (resumed,) = first.requests, second.requests
    assert (begun.attempt, begun.HasField("generated")) == (1, False)
    assert (resumed.attempt, resumed.resume_policy) == (2, worker_pb2.RESUME_POLICY_FAST)
    assert resumed.generated == worker_pb2.Generated(text="Hello,", tokens=2, fingerprint="engine=e")
    assert begun.generation_id == resumed.generation_id
    assert len(begun.generation_id) == 16


async def test_generations_have_unique_ids(cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("worker-1")
    async with client_of(cluster) as client:
        for _ in range(3):
            await client.generate_text("llama-7b", "Say hello", request_id="same")
    assert len({request.generation_id for request in worker.requests}) == 3


async def test_progress_is_passed_on_and_a_worker_that_then_goes_silent_is_replaced(cluster: StandInCluster) -> None:
    progress = worker_pb2.Progress(phase=worker_pb2.GENERATION_PHASE_DECODE, eta_s=2.0)
    frozen = await cluster.add_worker("worker-1", WorkerScript(hangs_after=1, events=(worker_pb2.ForwardResponse(progress=progress),)))
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client:
        generating = client.generate("llama-7b", "Say hello", silence_s=MIN_SILENCE_S)
        async with asyncio.timeout(MIN_SILENCE_S + 4):
            events = [event async for event in generating]
        await asyncio.wait_for(frozen.cancelled.wait(), HANG_TIMEOUT_S)
    assert Progress(Phase.DECODE, eta_s=2.0) in events
    assert Resumed("worker-1", "worker-2", 1, Exactness.EXACT) in events
    assert "".join(event.text for event in events if isinstance(event, Token)) == "Hello, world"


async def test_a_stream_with_resume_disabled_fails_with_the_text_so_far(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1", WorkerScript(breaks_after=2))
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client:
        with pytest.raises(GenerationInterrupted, match="worker-1") as caught:
            await client.generate_text("llama-7b", "Say hello", resume=ResumePolicy.NEVER)
    assert caught.value.text == "Hello,"
    assert len(cluster.scheduler.requests) == 1


async def test_a_worker_that_lacks_a_new_model_is_passed_over(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1", WorkerScript(rejection=UnknownModel("llama-7b")))
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client:
        assert (await client.generate_text("llama-7b", "Say hello")).decisions[-1].worker_id == "worker-2"


async def test_an_error_that_any_worker_would_return_is_not_retried(cluster: StandInCluster) -> None:
    rejection = InvalidField("temperature", "is too high")
    await cluster.add_worker("worker-1", WorkerScript(rejection=rejection))
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client:
        with pytest.raises(type(rejection), match=str(rejection)):
            await client.generate_text("llama-7b", "Say hello")
    assert len(cluster.scheduler.requests) == 1


async def test_a_busy_worker_is_retried_when_no_other_is_left(cluster: StandInCluster) -> None:
    busy = WorkerScript(rejection=NoCapacity("the queue is full", 0.05))
    await cluster.add_worker("worker-1", busy, WorkerScript())
    await cluster.add_worker("worker-2", WorkerScript(rejection=WorkerDraining("worker-2")))
    async with client_of(cluster) as client:
        generation = await client.generate_text("llama-7b", "Say hello")
    assert (generation.worker_id, generation.attempts) == ("worker-1", 3)
    assert [sorted(request.excluded_workers) for request in cluster.scheduler.requests] == [[], ["worker-1"], ["worker-1", "worker-2"], []]
    assert [request.allow_queueing for request in cluster.scheduler.requests] == [True, False, False, True], (
        "queueing is allowed only while no worker is excluded"
    )


async def test_attempts_are_bounded_and_every_failure_is_named(cluster: StandInCluster) -> None:
    for number in range(1, 6):
        await cluster.add_worker(f"worker-{number}", WorkerScript(rejection=WorkerDraining(f"worker-{number}")))
    async with client_of(cluster) as client:
        with pytest.raises(NoWorkerTookIt) as caught:
            await client.generate_text("llama-7b", "Say hello", max_attempts=2)
    assert [failure.who for failure in caught.value.failures] == ["worker-1", "worker-2"]


async def test_a_scheduler_without_capacity_is_retried_after_its_retry_delay(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    cluster.scheduler.rejections = [NoWorkers("no worker yet", 0.05), NoCapacity("the queue is full", 0.05)]
    async with client_of(cluster) as client:
        generation = await client.generate_text("llama-7b", "Say hello")
    assert generation.text == "Hello, world"
    assert len(cluster.scheduler.requests) == 3


async def test_the_worker_receives_the_time_spent_on_scheduling(cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("worker-1")
    cluster.scheduler.rejections = [NoWorkers("no worker yet", 0.3)]
    async with client_of(cluster) as client:
        await client.generate_text("llama-7b", "Hi")
    assert 0.2 < worker.requests[0].waited_s < 20


async def test_the_schedulers_rejection_is_raised_when_no_time_is_left_to_retry(cluster: StandInCluster) -> None:
    # The last retry hint lies beyond the deadline, so the client gives up without racing its timer.
    cluster.scheduler.rejections = [NoWorkers("no worker has registered yet", hint_s) for hint_s in (0.01, 0.01, 10.0)]
    async with client_of(cluster) as client:
        with pytest.raises(NoWorkers, match="no worker has registered yet"):
            await client.generate_text("llama-7b", "Say hello", max_attempts=1, timeout_s=9.0)
    assert len(cluster.scheduler.requests) == 3, "max_attempts counts only calls to workers"


async def test_a_model_that_no_worker_can_load_fails_with_the_workers_error(cluster: StandInCluster) -> None:
    for name in ("worker-1", "worker-2"):
        await cluster.add_worker(name, WorkerScript(rejection=ModelLoadFailed("llama-7b", f"its file on {name} is corrupt")))
    async with client_of(cluster) as client:
        with pytest.raises(ModelLoadFailed, match="on worker-2 is corrupt"):
            await client.generate_text("llama-7b", "Say hello")
    assert len(cluster.scheduler.requests) == 3


async def test_a_late_scheduler_serves_the_request_and_each_backoff_is_reported(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    address = f"127.0.0.1:{free_port()}"
    pauses: list[Pause] = []
    is_waiting = asyncio.Event()

    def on_pause(pause: Pause) -> None:
        pauses.append(pause)
        is_waiting.set()

    async with TextClient(address, rng=random.Random(7)) as client:
        waiting = asyncio.ensure_future(client.generate_text("llama-7b", "Say hello", timeout_s=HANG_TIMEOUT_S, on_pause=on_pause))
        await asyncio.wait_for(is_waiting.wait(), HANG_TIMEOUT_S)
        await cluster.add_scheduler("late", address)
        assert (await waiting).text == "Hello, world"
    assert all(isinstance(pause.cause, ClusterUnreachable) and pause.wait_s <= 0.5 for pause in pauses)


async def test_the_scheduler_receives_the_remaining_time_only_if_there_is_a_timeout(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    async with client_of(cluster) as client:
        started_at = time.monotonic()
        await client.generate_text("llama-7b", "Say hello", timeout_s=100.0)
        elapsed_s = time.monotonic() - started_at
        await client.generate_text("llama-7b", "Say hello")
        await client.generate_text("llama-7b", "Say hello", timeout_s=100.0)
    first, unbounded, later = (request.deadline_s for request in cluster.scheduler.requests)
    assert 100.0 - elapsed_s <= round(first, 6) <= 100.0
    assert unbounded == 0.0
    assert later <= 100.0 - 1.125, "the expected run time is subtracted"


async def test_the_scheduler_receives_the_prompts_prefix_hashes_and_not_its_text(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    first = ChatMessage("user", "Tell me of the sea. " * 60)
    async with client_of(cluster) as client:
        for prompt in (Chat((first,)), Chat((first, ChatMessage("assistant", "It is wide. " * 60))), "Say hello"):
            await client.generate_text("llama-7b", prompt)
    opening, later, short = (tuple(request.prefix_blocks) for request in cluster.scheduler.requests)
    assert len(opening) == 2
    assert later[:2] == opening
    assert len(later) == 3
    assert short == ()


async def test_a_request_that_cannot_start_in_time_is_rejected_immediately(cluster: StandInCluster) -> None:
    cluster.scheduler.rejections = [DeadlineImpossible(8.0, 30.0)]
    async with client_of(cluster) as client:
        with pytest.raises(DeadlineImpossible, match="30 s"):
            await client.generate_text("llama-7b", "Say hello", timeout_s=8.0)
    assert len(cluster.scheduler.requests) == 1


async def test_an_unreachable_cluster_is_reported_at_the_deadline(dead_address: str) -> None:
    async with TextClient(dead_address) as client:
        with pytest.raises(ClusterUnreachable, match="Connection refused"):
            await client.generate_text("llama-7b", "Say hello", timeout_s=1.0)


async def test_a_frozen_coordinator_is_not_taken_for_one_machine_and_does_not_hold_the_caller(monkeypatch) -> None:
    monkeypatch.setattr("roost.client.admin.ONE_MACHINE_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with TextClient(f"127.0.0.1:{frozen.getsockname()[1]}", timeout_s=2 * HANG_TIMEOUT_S) as client:
            assert not await asyncio.wait_for(client.admin.is_one_machine(), HANG_TIMEOUT_S)


async def test_known_workers_are_called_while_no_scheduler_is_reachable(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    async with client_of(cluster) as client:
        first = await client.generate_text("llama-7b", "Say hello")
        await cluster.servers["scheduler"].stop(None)
        again = await client.generate_text("llama-7b", "Say hello", request_id="mine")
    assert again.text == first.text
    assert (again.decisions[-1].worker_id, again.decisions[-1].decision_id, again.decisions[-1].request_id) == ("worker-1", "", "mine")


async def test_leaving_the_loop_cancels_the_call(cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("worker-1", WorkerScript(hangs_after=1))
    async with client_of(cluster) as client:
        async for event in client.generate("llama-7b", "Say hello"):
            if isinstance(event, Token):
                break
        await asyncio.wait_for(worker.cancelled.wait(), HANG_TIMEOUT_S)


async def test_cancelling_the_task_cancels_the_call(cluster: StandInCluster) -> None:
    worker = await cluster.add_worker("worker-1", WorkerScript(hangs_after=1))
    async with client_of(cluster) as client:
        seen = asyncio.Event()

        async def read() -> None:
            async for event in client.generate("llama-7b", "Say hello"):
                if isinstance(event, Token):
                    seen.set()

        task = asyncio.ensure_future(read())
        await asyncio.wait_for(seen.wait(), HANG_TIMEOUT_S)
        task.cancel()
        await asyncio.wait_for(worker.cancelled.wait(), HANG_TIMEOUT_S)
        with pytest.raises(asyncio.CancelledError):
            await task


async def test_a_generation_has_a_deadline(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1", WorkerScript(hangs_after=0))
    async with client_of(cluster) as client:
        with pytest.raises(CallTimedOut, match=r"0\.2 s"):
            await client.generate_text("llama-7b", "Say hello", timeout_s=0.2)


@pytest.mark.slow
async def test_a_worker_that_takes_the_call_and_stays_silent_is_lost_and_another_is_tried(cluster: StandInCluster) -> None:
    frozen = await cluster.add_worker("worker-1", WorkerScript(never_responds=True))
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client:
        async with asyncio.timeout(SILENCE_S + 4):
            generation = await client.generate_text("llama-7b", "Say hello")
        assert (generation.worker_id, generation.attempts, generation.text) == ("worker-2", 2, "Hello, world")
        await asyncio.wait_for(frozen.cancelled.wait(), HANG_TIMEOUT_S)
    assert list(cluster.scheduler.requests[1].excluded_workers) == ["worker-1"]


@pytest.mark.slow
async def test_a_worker_that_is_silent_after_its_acceptance_is_left(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1", WorkerScript(hangs_after=0))
    await cluster.add_worker("worker-2")
    async with client_of(cluster) as client:
        generation = await client.generate_text("llama-7b", "Say hello", silence_s=1.5)
    assert (generation.worker_id, generation.attempts) == ("worker-2", 2)


async def test_the_deadline_of_a_generation_covers_its_scheduling(cluster: StandInCluster) -> None:
    cluster.scheduler.hangs = True
    async with client_of(cluster) as client:
        with pytest.raises(CallTimedOut):
            await client.generate_text("llama-7b", "Say hello", timeout_s=0.2)


async def test_a_deadline_after_the_first_token_carries_the_text(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1", WorkerScript(hangs_after=1))
    async with client_of(cluster) as client:
        for timeout_s in (0.25, 2.0, 16.0):  # on a busy machine, a short deadline may pass before the first token
            with pytest.raises((GenerationInterrupted, CallTimedOut)) as caught:
                await client.generate_text("llama-7b", "Say hello", timeout_s=timeout_s, silence_s=60.0)
            if caught.type is GenerationInterrupted:
                break
    assert caught.value.is_timeout
    assert f"{timeout_s:g} s" in str(caught.value)
    assert caught.value.text == "Hello"


async def test_the_next_target_is_tried_when_one_is_unreachable_and_is_then_preferred(cluster: StandInCluster, dead_address: str) -> None:
    await cluster.add_worker("worker-1")
    async with TextClient([dead_address, cluster.scheduler.address], timeout_s=5.0) as client:
        assert (await client.schedule("llama-7b")).worker_id == "worker-1"
        assert f"{cluster.scheduler.address}, {dead_address} (down)" in repr(client)  # the only public view of the order


async def test_a_silent_coordinator_costs_a_quarter_of_a_second_before_sidecars_take_over(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    cluster.scheduler.sidecars = (await cluster.add_scheduler("sidecar"), "no address")
    async with client_of(cluster) as client:
        await client.generate_text("llama-7b", "Say hello")  # the coordinator advertises the sidecar
        with socket.socket() as frozen:
            frozen.bind(("127.0.0.1", 0))
            frozen.listen()
            target = f"roost://127.0.0.1:{frozen.getsockname()[1]}/{cluster.scheduler.sidecars[0]}"
            async with TextClient(target) as other:
                assert (await other.generate_text("llama-7b", "Say hello")).text == "Hello, world"
        await cluster.servers["scheduler"].stop(None)
        assert (await client.generate_text("llama-7b", "Say hello")).text == "Hello, world"


@pytest.mark.slow
async def test_a_silently_dropped_scheduler_connection_is_replaced(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    async with proxy_to(cluster.scheduler.address) as proxy, TextClient(proxy.address) as client:
        await client.generate_text("llama-7b", "Say hello")
        proxy.drop_connections()
        await client.generate_text("llama-7b", "Say hello")  # the scheduler times out, so the last worker is reused
        await client.generate_text("llama-7b", "Say hello")
        assert (proxy.connections, len(cluster.scheduler.requests)) == (2, 2)


async def test_a_request_queued_in_a_scheduler_reports_that_it_is_waiting(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    cluster.scheduler.waits = 2
    async with client_of(cluster) as client:
        events = [event async for event in client.generate("llama-7b", "Say hello")]
    assert events[:2] == [Progress(Phase.QUEUED, ahead=2, eta_s=1.5)] * 2
    assert isinstance(events[2], Scheduled)


async def test_a_caller_that_cancels_while_queued_withdraws_its_request(cluster: StandInCluster) -> None:
    cluster.scheduler.waits, cluster.scheduler.keeps_queued = 1, True
    async with client_of(cluster) as client:
        async with aclosing(client.generate("llama-7b", "Say hello")) as events:
            assert isinstance(await anext(events), Progress)
        cluster.scheduler.waits, cluster.scheduler.keeps_queued = 0, False
        await cluster.add_worker("worker-1")
        await client.generate_text("llama-7b", "Say hello")  # same stream, so the withdrawal has been read
    assert cluster.scheduler.withdrawn == [1]


async def test_a_stopping_target_is_skipped(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    cluster.scheduler.rejections = [ServerStopping("the coordinator")]
    second = await cluster.add_scheduler("second")
    async with TextClient([cluster.scheduler.address, second], timeout_s=5.0) as client:
        assert (await client.schedule("llama-7b")).worker_id == "worker-1"


async def test_a_rejection_is_final_and_no_other_target_is_tried(cluster: StandInCluster) -> None:
    second = await cluster.add_scheduler("second")
    async with TextClient([cluster.scheduler.address, second], timeout_s=5.0) as client:
        with pytest.raises(UnknownModel):
            await client.schedule("lama-7b")
    assert len(cluster.scheduler.requests) == 1


async def test_a_dead_cluster_is_one_error_that_names_every_address(dead_address: str) -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        second = f"127.0.0.1:{reserved.getsockname()[1]}"
        async with TextClient([dead_address, second], timeout_s=5.0) as client:
            with pytest.raises(ClusterUnreachable, match=f"{dead_address}: .*Connection refused.*{second}: ") as caught:
                await client.state()
    assert [failure.who for failure in caught.value.tried] == [dead_address, second]


async def test_a_target_with_another_protocol_is_reported_as_such() -> None:
    async def respond_with_http1(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(respond_with_http1, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with TextClient(f"127.0.0.1:{port}", timeout_s=2.0) as client:
            with pytest.raises(ClusterUnreachable, match=f"127.0.0.1:{port}: .*handshake"):
                await client.state()


@pytest.mark.parametrize("timeout_s", [1.0, pytest.param(20.0, marks=pytest.mark.slow)])
async def test_a_target_that_accepts_connections_and_stays_silent_is_reported_as_unresponsive(timeout_s: float) -> None:
    with socket.socket() as frozen:  # like a stopped process, whose connections the kernel still accepts
        frozen.bind(("127.0.0.1", 0))
        frozen.listen()
        address = f"127.0.0.1:{frozen.getsockname()[1]}"
        async with TextClient(address, timeout_s=timeout_s) as client:
            with pytest.raises(ClusterUnreachable, match=f"{address}: .*accepts connections"):
                await client.state()


async def test_a_target_that_hangs_has_its_share_of_the_time(cluster: StandInCluster) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        async with TextClient([address, cluster.scheduler.address], timeout_s=1.0) as client:
            assert (await client.state()).active_workers == 1


async def test_an_unresponsive_cluster_is_unreachable(cluster: StandInCluster) -> None:
    cluster.scheduler.hangs = True
    async with client_of(cluster, timeout_s=0.2) as client:
        with pytest.raises(ClusterUnreachable, match="in time"):
            await client.state()


async def test_the_state_has_every_worker_and_model(cluster: StandInCluster) -> None:
    async with client_of(cluster) as client:
        state = await client.state()
    assert (state.cache_hit_rate, state.total_requests, state.active_workers) == (0.75, 2**40, 1)
    worker = state.workers[0]
    assert (worker.state.node_id, worker.liveness, worker.age_s) == ("worker-1", Liveness.SUSPECT, 1.5)
    assert worker.state.ready_models == ("llama-7b",)
    assert [model.model.is_simulated for model in state.models] == [True, False]
    assert state.models[0].ready_on == ("worker-1",)


async def test_watching_gives_each_state_and_ends_when_left(cluster: StandInCluster) -> None:
    async with client_of(cluster) as client, aclosing(client.watch(0.05)) as states:
        seen = [(await anext(states)).policy, (await anext(states)).policy]
    assert seen == ["weighted-score", "weighted-score"]


async def test_watching_a_cluster_that_is_lost_is_an_error(cluster: StandInCluster) -> None:
    async with client_of(cluster) as client, aclosing(client.watch(0.05)) as states:
        await anext(states)
        await cluster.servers["scheduler"].stop(None)
        with pytest.raises(ClusterUnreachable):
            async for _ in states:
                pass


async def test_forecasts_distinguish_models_in_use_from_those_to_unload_now(cluster: StandInCluster) -> None:
    async with client_of(cluster) as client:
        assert await client.forecast() == (
            ModelForecast("llama-7b", 0.5, 2, 1, 0.0, None, None, 0, 0),
            ModelForecast("phi-2", 0.0, 0, 0, 60.0, 0.0, 240.0, 3, 0),
        )


async def test_an_operator_loads_unloads_and_drains(cluster: StandInCluster) -> None:
    async with client_of(cluster) as client:
        loaded = await client.load_model("llama-7b", worker_id="worker-1", pin=True)
        unloaded = await client.unload_model("llama-7b")
        unfinished = await client.drain_worker("worker-1", resume=True)
        [step] = await client.plan("drain", carry_out=True)
    assert [(outcome.worker_id, outcome.elapsed_s) for outcome in loaded] == [("worker-1", 1.5)]
    assert unloaded == ()
    assert unfinished == 3
    assert step == PlannedStep("drain", "worker-1", "llama-7b", PlannedAction.MOVE, "why", is_automatic=False, elapsed_s=1.5)
    assert cluster.scheduler.operations == [
        coordinator_pb2.LoadModelRequest(model="llama-7b", worker_id="worker-1", pin=True),
        coordinator_pb2.UnloadModelRequest(model="llama-7b"),
        coordinator_pb2.DrainWorkerRequest(worker_id="worker-1", resume=True),
        coordinator_pb2.PlanRequest(plans=["drain"], carry_out=True),
    ]


async def test_an_empty_model_name_error_uses_the_callers_parameter_name(dead_address: str) -> None:
    async with TextClient(dead_address) as client:
        with pytest.raises(InvalidField, match=r"^model:"):
            await client.generate_text("", "Hi")


@pytest.mark.parametrize(
    ("prompt", "options", "field"),
    [
        ("", {}, "prompt"),
        pytest.param("x" * (8 * 1024 * 1024 + 1), {}, "prompt", id="too long"),
        ("\udc80", {}, "prompt"),
        ("Hi", {"max_tokens": -1}, "max_tokens"),
        ("Hi", {"max_tokens": 2**40}, "max_tokens"),
        ("Hi", {"seed": -1}, "seed"),
        ("Hi", {"stop": ["\udc80"]}, "request"),
        ("Hi", {"max_attempts": 0}, "max_attempts"),
        ("Hi", {"timeout_s": -1.0}, "timeout_s"),
    ],
)
async def test_a_value_that_cannot_be_sent_is_named(prompt: str, options: GenerateOptions, field: str, dead_address: str) -> None:
    async with TextClient(dead_address) as client:
        with pytest.raises(InvalidField) as caught:
            await client.generate_text("llama-7b", prompt, **options)
    assert caught.value.field == field
