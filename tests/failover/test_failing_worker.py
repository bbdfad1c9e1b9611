"""2 workers and 12 models, where one worker can load none of them: clients notice nothing, in either mode."""

import asyncio
import contextlib
import json
import math
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from unique_ports import free_port

from roost.gateway.text_client import Generation, TextClient

pytestmark = pytest.mark.slow
MODELS = 12


def tries_within(took_s: float) -> int:
    """Return the allowed tries of a failing worker: 1, plus 1 after each backoff, which starts at 0.75 s and doubles."""
    return 1 + int(math.log2(1 + took_s / 0.75))


class Completions(BaseHTTPRequestHandler):
    """A model server that serves every model and responds with 2 words."""

    def do_GET(self) -> None:
        self._respond("application/json", json.dumps({"data": [{"id": f"m{number}"} for number in range(MODELS)]}))

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        chunks = [{"choices": [{"index": 0, "text": text, "finish_reason": end}]} for text, end in (("a", None), (" b", "stop"))]
        self._respond("text/event-stream", "".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks) + "data: [DONE]\n\n")

    def _respond(self, kind: str, text: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002  # its name there
        del format, args


@contextlib.contextmanager
def completions(port: int) -> Iterator[None]:
    server = ThreadingHTTPServer(("127.0.0.1", port), Completions)
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()


def catalogue(path: Path, port: int) -> str:
    path.write_text("".join(f'[models.shared-{n}]\nengine = "openai"\nsource = "http://127.0.0.1:{port}/v1#m{n}"\n' for n in range(MODELS)))
    return str(path)


@contextlib.contextmanager
def cluster(plane: str, folder: Path, files: dict[str, str]) -> Iterator[str]:
    """Start the cluster and provide its scheduling address."""
    made = LocalCluster(folder)
    target = made.address
    try:
        if plane == "central":
            made.start_coordinator()
        for name, models in files.items():
            reports = []
            if plane == "gossip":
                target = made.start_sidecar(name)
                reports = ["--coordinator-host", "", "--sidecar", target]
            made.start_worker(name, "--models", models, *reports)
        yield target
    finally:
        made.stop()


async def live(client: TextClient, count: int) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S), contextlib.aclosing(client.watch(0.05)) as states:
        async for state in states:
            if state.active_workers == count:
                return


async def await_failure_report(client: TextClient, model: str) -> None:
    """Wait until the scheduler knows that the model fails on a worker. Workers report at most 20 times a second."""
    async with asyncio.timeout(HANG_TIMEOUT_S), contextlib.aclosing(client.watch(0.05)) as states:
        async for _ in states:
            if any(each.passed_over for each in await client.models() if each.model.name == model):
                return


@pytest.mark.parametrize("plane", ["central", "gossip"])
@pytest.mark.sweep(1)
async def test_a_worker_that_cannot_load_is_tried_once_per_model_is_reported_and_is_reused_after_a_repair(
    plane: str, tmp_path: Path
) -> None:
    dead, alive = free_port(), free_port()
    files = {"broken": catalogue(tmp_path / "broken.toml", dead), "fine": catalogue(tmp_path / "fine.toml", alive)}
    with completions(alive), cluster(plane, tmp_path, files) as target:
        async with TextClient(target) as client:
            await live(client, 2)
            made: list[list[Generation]] = []
            took_s = []
            for number in range(MODELS):
                began_at = time.monotonic()
                made.append([])
                for turn in range(3):
                    made[-1].append(await client.generate_text(f"shared-{number}", "go", max_tokens=4, request_id=f"r{number}-{turn}"))
                    if made[-1][-1].attempts > 1:
                        await await_failure_report(client, f"shared-{number}")
                took_s.append(time.monotonic() - began_at)
            failed = [sum(generation.attempts - 1 for generation in of_one) for of_one in made]
            assert all(tries <= tries_within(took) for tries, took in zip(failed, took_s, strict=True)), (failed, took_s)
            assert sum(failed) >= 1, "the broken worker was never tried: nothing is shown"
            assert {generation.worker_id for of_one in made for generation in of_one} == {"fine"}
            assert {generation.text for of_one in made for generation in of_one} == {"a b"}

            number = next(number for number, failures in enumerate(failed) if failures)
            passed_over = [each for decision in await client.explain(f"r{number}-0") for each in decision.passed_over]
            known = [each for model in await client.models() if model.model.name == f"shared-{number}" for each in model.passed_over]
            skipped = passed_over + known
            assert {each.worker_id for each in skipped} <= {"broken"}
            assert any(str(dead) in each.why for each in skipped), skipped

            with completions(dead):  # repair the broken worker, and drain the other
                await client.drain_worker("fine")
                served = [
                    await client.generate_text(f"shared-{number}", "go", max_tokens=4, timeout_s=HANG_TIMEOUT_S) for number in range(MODELS)
                ]
                assert {generation.worker_id for generation in served} == {"broken"}
