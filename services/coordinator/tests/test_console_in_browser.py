"""The console in a real Chromium."""

import asyncio
import contextlib
import itertools
import random
import re
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import grpc
import pytest
from browsers import IN_BROWSER, MARKUP, complaints, keep, open_page
from coordinator_peers import Cluster, catalogue, running_cluster
from gpu_reports import GB, gpu_worker
from prometheus_client import CollectorRegistry
from tier_reports import tiered_worker

from roost.cluster.memory.pools import Footprint
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import ModelPhase, ModelStatus, WorkerState
from roost.console.pages import console
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token
from roost.infra.telemetry.exposition import MetricsEndpoint, serve_metrics
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.inputs import Reported, StreamLost
from roost.scheduler_driver.console_source import SchedulerConsoleSource
from roost.scheduler_driver.shell import DeciderShell
from roost.v1 import coordinator_pb2, messages_pb2, scheduler_pb2

MODELS = ("llama-3.1-8b", "gemma-3-27b", "mistral-small", "qwen3-14b")

pytestmark = [pytest.mark.slow, *IN_BROWSER]


def console_of(cluster: Cluster) -> str:
    return f"http://127.0.0.1:{cluster.running.metrics_port}/console/"


def holds(name: str, *, running: int = 0, queued: int = 0, pinned: bool = False, loading: bool = False) -> messages_pb2.ModelStatus:
    phase = messages_pb2.MODEL_PHASE_LOADING if loading else messages_pb2.MODEL_PHASE_READY
    return messages_pb2.ModelStatus(name=name, phase=phase, size_bytes=100, in_flight=running, queued=queued, pinned=pinned)


async def send_report(cluster: Cluster, node_id: str, *models: messages_pb2.ModelStatus, **fields: object) -> None:
    """Send one report of a worker with 4 slots."""
    running, queued = sum(model.in_flight for model in models), sum(model.queued for model in models)
    wire = messages_pb2.WorkerLoadReport(
        node_id=node_id, address="127.0.0.1:1", models=models, slots=4, busy_slots=running, queue_depth=queued,
        catalogue=catalogue(*MODELS), memory_capacity_bytes=1000, memory_used_bytes=230 * len(models), **fields,  # type: ignore[arg-type]
    )  # fmt: skip
    await cluster.coordinator.ReportLoad(coordinator_pb2.ReportLoadRequest(report=wire))


class Scene:
    """4 workers in different states, with a steady flow of requests. One name is a markup injection attempt."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.is_loaded = False

    async def play(self, begun: asyncio.Event) -> None:
        llama, gemma, mistral, qwen = MODELS
        for step in itertools.count():
            await send_report(self.cluster, "worker-1", holds(llama, running=2 + step % 3), holds(qwen, pinned=True))
            await send_report(self.cluster, "worker-2", holds(llama, running=4, queued=step % 3), holds(gemma))
            await send_report(self.cluster, "worker-3", holds(gemma, running=1), draining=True)
            await send_report(self.cluster, "worker-4", holds(mistral, loading=not self.is_loaded), holds(gemma, running=2))
            for number in range(1 + step % 4):
                await self.schedule(MODELS[number], f"chat-{step}-{number}")
            if step % 8 == 0:
                await self.schedule(llama, MARKUP)
            begun.set()
            await asyncio.sleep(0.3)

    async def schedule(self, model: str, request_id: str) -> None:
        """Submit a request. After a 3 s machine pause no worker is live until its next report."""
        with contextlib.suppress(grpc.aio.AioRpcError):
            await self.cluster.schedule(model, request_id=request_id)


@contextlib.asynccontextmanager
async def scene() -> AsyncIterator[Scene]:
    begun = asyncio.Event()
    async with running_cluster(policy="expected-wait", plans="") as cluster, asyncio.TaskGroup() as tasks:
        played = Scene(cluster)
        playing = tasks.create_task(played.play(begun))
        await begun.wait()
        yield played
        playing.cancel()


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("console", {}),
        ("console-dark", {"color_scheme": "dark"}),
        ("console-phone", {"viewport": {"width": 390, "height": 800}, "device_scale_factor": 2}),
    ],
)
@pytest.mark.sweep(1)
async def test_the_page_is_accessible_and_no_text_is_interpreted_as_markup(name: str, options: dict[str, object], tmp_path: Path) -> None:
    async with scene() as played, open_page(console_of(played.cluster), options) as page:
        async with played.cluster.worker("worker-5", ready=[MODELS[0]], models=MODELS):
            await page.get_by_text("worker-5 joined").wait_for()
        await page.get_by_text("worker-5 is suspect").wait_for()
        played.is_loaded = True
        await page.get_by_text("mistral-small is ready on worker-4").wait_for()
        await page.get_by_role("button", name=MARKUP).first.wait_for()
        assert await page.locator("img").count() == 0
        await page.get_by_role("button", name="Pause").press("Enter")
        await keep(page, name, tmp_path)
        assert await complaints(page) == []


@pytest.mark.e2e
async def test_a_request_is_explained_by_keyboard_alone(tmp_path: Path) -> None:
    async with scene() as played, open_page(console_of(played.cluster)) as page:
        await page.get_by_role("button", name="Pause").press("Enter")
        await page.get_by_role("button", name=re.compile("chat-")).first.press("Enter")
        await page.get_by_role("dialog").get_by_text("not reported").wait_for()
        await keep(page, "console-explained", tmp_path)
        assert await complaints(page) == []
        await page.keyboard.press("Escape")
        assert not await page.get_by_role("dialog").is_visible()


def one_of_a_thousand(number: int) -> WorkerState:
    """Build a worker's state. Lower-numbered models are on more workers."""
    rng = random.Random(number)
    names = {f"model-{int(30 * rng.random() ** 2)}" for _ in range(6)}
    models = {name: ModelStatus(name, rng.choice([ModelPhase.READY] * 9 + [ModelPhase.LOADING]), 10**9, rng.randrange(2)) for name in names}
    running = sum(model.in_flight for model in models.values())
    return WorkerState(
        f"worker-{number}", models, epoch=1, slots=8, busy_slots=running, queue_depth=int(number % 90 == 0), is_draining=number % 170 == 3,
        memory_capacity_bytes=8 * 10**9, memory_used_bytes=len(models) * 10**9,
    )  # fmt: skip


@contextlib.contextmanager
def served(shell: DeciderShell, config: AccessConfig, port: int = 0) -> Iterator[int]:
    """Serve a separate console for this scheduler, and yield its port."""
    shown = SchedulerConsoleSource(shell, "coordinator", scheduler_pb2.PLANE_CENTRAL)
    with console(shown, config) as pages, serve_metrics(CollectorRegistry(), MetricsEndpoint("127.0.0.1", port), console=pages) as server:
        yield server.port


def decider() -> DeciderShell:
    return DeciderShell(Decider(ClusterView(), SchedulerConfig("c1"), rng=random.Random(1)), clock=time.monotonic)


async def test_a_token_grants_access_and_the_page_reconnects_to_its_process(tmp_path: Path) -> None:
    token, tokens, shell = new_token(), tmp_path / "tokens", decider()
    tokens.write_text(line_for(token, Role.CLIENT, "ann") + "\n")
    tokens.chmod(0o600)
    shell.handle_event(Reported(one_of_a_thousand(7), is_streamed=True, stream=1))
    config = AccessConfig(tokens=tokens)
    async with contextlib.AsyncExitStack() as opened:
        with served(shell, config) as port:
            page = await opened.enter_async_context(open_page(f"http://127.0.0.1:{port}/console/", is_refused=True))
            await page.get_by_label("Token", exact=True).fill(token)
            await page.get_by_role("button", name="Sign in").press("Enter")
            await page.get_by_role("heading", name="worker-7").wait_for()
            assert await page.locator("#no-requests").get_by_text("operators").is_visible()
        await page.get_by_role("status").get_by_text("reconnecting").wait_for()
        with served(shell, config, port):
            await page.get_by_role("status").get_by_text("live").wait_for()


async def test_each_gpu_is_shown_with_its_models_and_only_if_there_is_one(tmp_path: Path) -> None:
    shell = decider()
    shell.handle_event(Reported(one_of_a_thousand(7), is_streamed=True, stream=1))
    with served(shell, AccessConfig()) as port:
        async with open_page(f"http://127.0.0.1:{port}/console/") as page:
            assert "GPU" not in await page.locator("main").inner_text()
            shell.handle_event(Reported(gpu_worker("worker-1", 8, device=MARKUP), is_streamed=True, stream=2))
            shell.handle_event(Reported(gpu_worker("worker-2", 1), is_streamed=True, stream=3))
            await page.get_by_role("heading", name="worker-2").wait_for()
            cards = await page.locator("#picture .device").all_inner_texts()
            assert [card.split()[0] for card in cards if "llama-70b" in card] == ["gpu6", "gpu7"]
            assert len(cards) == 9 + 2 + 1
            await keep(page, "console-gpus", tmp_path)
            assert await complaints(page) == []


def crowded_server() -> WorkerState:
    """Build the report of 30 models on 8 cards, from 1 GB to most of a card."""
    sizes = [60, 50, 40, 30, 20, 18, 16, 16, *[9] * 8, *[4] * 6, *[1] * 8]
    models = {}
    for at, size in enumerate(sizes):
        name, phase = f"publisher/family-{at}-{size}b-instruct", ModelPhase.LOADING if at % 11 == 5 else ModelPhase.READY
        models[name] = ModelStatus(name, phase, size * GB, at % 3, footprint=Footprint(1, size * GB, 0, (at % 8,)))
    return replace(gpu_worker("server", 8), models=models)


@pytest.mark.parametrize("width", [1280, 390])
@pytest.mark.sweep(1)
async def test_each_of_30_models_on_8_cards_has_a_whole_label(width: int, tmp_path: Path) -> None:
    shell = decider()
    shell.handle_event(Reported(crowded_server(), is_streamed=True, stream=1))
    with served(shell, AccessConfig()) as port:
        async with open_page(f"http://127.0.0.1:{port}/console/", {"viewport": {"width": width, "height": 900}}) as page:
            await keep(page, "console-crowded", tmp_path)
            is_whole = "all => all.map(each => each.offsetWidth <= each.parentElement.clientWidth)"
            assert await page.locator("#picture .name").evaluate_all(is_whole) == [True] * 30
            assert await page.evaluate("document.documentElement.scrollWidth") <= width
            assert await complaints(page) == []


async def test_storage_tiers_are_shown_only_if_a_worker_uses_them(tmp_path: Path) -> None:
    shell = decider()
    shell.handle_event(Reported(one_of_a_thousand(7), is_streamed=True, stream=1))
    with served(shell, AccessConfig()) as port:
        async with open_page(f"http://127.0.0.1:{port}/console/") as page:
            assert await page.locator("#with-tiers").is_hidden()
            shell.handle_event(Reported(tiered_worker("worker-1"), is_streamed=True, stream=2))
            await page.locator("#tiers").get_by_role("heading", name="worker-1").wait_for()
            fetching, asleep, adapters, disk = await page.locator("#tiers li").all_inner_texts()
            assert ("25 %" in fetching, "gemma-4b" in asleep, "sql" in adapters, "smollm2" in disk) == (True,) * 4
            assert ("page cache" in asleep, "1.7 s" in asleep) == (True, True)
            await keep(page, "console-tiers", tmp_path)
            assert await complaints(page) == []


@pytest.mark.sweep(0)
async def test_a_thousand_workers_fit_a_screen_and_each_can_be_reached(tmp_path: Path) -> None:
    shell = decider()
    for number in range(1000):
        shell.handle_event(Reported(one_of_a_thousand(number), is_streamed=True, stream=number + 1))
    shell.handle_event(StreamLost("worker-500", 1, 501))
    with served(shell, AccessConfig()) as port:
        async with open_page(f"http://127.0.0.1:{port}/console/") as page:
            group = page.get_by_role("button", name="worker-0 … worker-39")
            await group.wait_for()
            await keep(page, "console-thousand", tmp_path)
            assert await complaints(page) == []
            await group.focus()
            shell.handle_event(StreamLost("worker-1", 1, 2))
            await page.get_by_role("row").filter(has=group).get_by_text("38 live").wait_for()
            assert await group.evaluate("it => it === document.activeElement"), "what is drawn anew takes no focus away"
            await page.keyboard.press("Enter")
            await page.get_by_role("heading", name="worker-17", exact=True).wait_for()
            await keep(page, "console-part", tmp_path)


SIMILAR = [
    "meta-llama/Llama-3.1-8B-Instruct-GGUF:Q4_K_M",
    "meta-llama/Llama-3.1-8B-Instruct-GGUF:Q8_0",
    "meta-llama/Llama-3.1-70B-Instruct-GGUF:Q4_K_M",
    "acme/support-assistant-finetune-2026-03-checkpoint-1200-merged",
    "acme/support-assistant-finetune-2026-04-checkpoint-1200-merged",
]


@pytest.mark.parametrize("width", [1440, 390])
@pytest.mark.sweep(1)
async def test_similar_model_names_keep_what_differs_and_request_ids_stay_on_one_line(width: int, tmp_path: Path) -> None:
    options = {"viewport": {"width": width, "height": 900}}
    async with (
        running_cluster(plans="") as cluster,
        open_page(console_of(cluster), options) as page,
        cluster.worker("worker-1", ready=SIMILAR, models=SIMILAR),  # after the browser's slow start, because it reports only once
    ):
        for model, request_id in zip(SIMILAR, ["0123456789abcdef" * 2, "long id " * 15 + "end", "a", "chatcmpl-7", "b"], strict=True):
            await cluster.schedule(model, request_id=request_id)
        await page.get_by_role("button", name="b", exact=True).wait_for()
        await page.get_by_role("button", name="Pause").click()
        await keep(page, "console-names", tmp_path)
        labels = [await page.locator(f'#picture [title^="{model}:"] .name').inner_text() for model in SIMILAR]
        for label, parts in zip(labels, [("8B", "Q4_K_M"), ("8B", "Q8_0"), ("70B",), ("03",), ("04",)], strict=True):
            assert all(part in label for part in parts), label
            assert len(label) < 25
        heights = await page.locator("#request-list button").evaluate_all("all => all.map((each) => each.offsetHeight)")
        assert len(set(heights)) == 1
        assert await page.evaluate("document.documentElement.scrollWidth") <= width


async def test_different_model_names_never_share_a_label() -> None:
    rng = random.Random(1)
    parts = ["llama", "instruct", "8b", "q4_0", "0123456789abcdef0123456789abcdef", "模型", "…", ""]
    groups = [list({rng.choice("-/:").join(rng.choices(parts, k=rng.randint(1, 9))) or "m" for _ in range(20)}) for _ in range(100)]
    with served(decider(), AccessConfig()) as port:
        async with open_page(f"http://127.0.0.1:{port}/console/") as page:
            shorten = "async (all) => { const m = await import('./format.js'); return all.map((g) => [...m.shortLabels(g, 20).values()]) }"
            for names, labels in zip(groups, await page.evaluate(shorten, groups), strict=True):
                assert len(set(labels) - {""}) == len(names)


async def test_the_placement_comes_before_the_playground_and_figures_name_their_source() -> None:
    async with running_cluster() as cluster, open_page(console_of(cluster)) as page, cluster.worker("worker-1", ready=["sim-a"]):
        await page.locator("#picture article").first.wait_for()
        assert await page.locator("#picture, #playground").evaluate_all("all => all.map(each => each.id)") == ["picture", "playground"]
        assert "scheduler" in await page.locator("#requests-scope").inner_text()
        assert "scheduler" in await page.locator("#totals div", has_text="Queued requests").inner_text()


async def test_a_coordinator_shows_its_rejections_and_no_time_to_first_token() -> None:
    async with running_cluster() as cluster, open_page(console_of(cluster)) as page, cluster.worker("worker-1", ready=["sim-a"]):
        for _ in range(3):
            await cluster.schedule("sim-a")
        with pytest.raises(grpc.aio.AioRpcError):
            await cluster.schedule("no-such-model")
        await page.locator("#totals div", has_text="Rejection rate").get_by_text("1 of 4").wait_for()
        assert not re.search(r"\d", await page.locator("#totals div", has_text="Time to first token").inner_text())
        assert await page.locator("#playground").is_hidden()
        assert await page.locator("#elsewhere").is_visible()
