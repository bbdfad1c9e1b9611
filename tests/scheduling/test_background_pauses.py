"""What a background request keeps when it gives way. Real processes; the model server is a stand-in that continues text as vLLM does."""

import itertools
import json
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from example_cluster import example_cluster, ok
from hang_timeout import HANG_TIMEOUT_S
from scripted_server import scripted_server

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("background pauses")]
CHAT = "/v1/chat/completions"
FLEX = {"model": "m", "messages": [{"role": "user", "content": "count"}], "service_tier": "flex"}


class Counter:
    """Counts in the field `name` until `ends` is set. `runs` gets each run's first number, once the run has 20 words."""

    def __init__(self, name="content"):
        self.name, self.runs, self.ends = name, queue.Queue(), threading.Event()

    def __call__(self, call):
        body = call.request_seen.json
        if body["messages"][0]["content"] != "count":
            return call.reply({"choices": [{"index": 0, "message": {"content": "hi"}, "finish_reason": "stop"}]})
        return call.stream(self._events(len(body["messages"][-1]["content"].split()) if body.get("continue_final_message") else 0))

    def next_run(self):
        return self.runs.get(timeout=HANG_TIMEOUT_S)

    def _events(self, start):
        for number in itertools.count(start):
            yield {"id": "c", "choices": [{"index": 0, "delta": {self.name: f" w{number}"}}]}
            if number == start + 20:
                self.runs.put(start)
            if self.ends.wait(0.02):
                break
        yield {"id": "c", "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
        yield b"data: [DONE]\n\n"


def is_counting(words):
    return len(words) > 20 and words == [f" w{number}" for number in range(len(words))]


@pytest.fixture(scope="module")
def server():
    with scripted_server() as server:
        yield server


@pytest.fixture(scope="module")
def roost(server, tmp_path_factory):
    entry = f'[models.m]\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"\nlimits.parallel = 1\n'
    with example_cluster(tmp_path_factory.mktemp("pauses"), entry) as roost:
        yield roost


def pieces(roost, name, **fields):
    with (
        httpx.Client(base_url=roost.http.base_url, timeout=HANG_TIMEOUT_S, trust_env=False) as http,
        http.stream("POST", CHAT, json=FLEX | {"stream": True, **fields}) as response,
    ):
        for line in response.iter_lines():
            if line.startswith("data: {"):
                yield from filter(None, (choice["delta"].get(name) for choice in json.loads(line[6:])["choices"]))


def test_text_flows_and_goes_on_from_where_it_gave_way(roost, server):
    server.script = counter = Counter()
    stream = pieces(roost, "content")
    received = [next(stream) for _ in range(20)]
    assert counter.next_run() == 0
    for _ in range(2):
        ok(roost.chat("m"))
        start = counter.next_run()
        assert start >= len(received)
        received += [next(stream) for _ in range(start + 20 - len(received))]
    counter.ends.set()
    assert is_counting([*received, *stream])


def test_a_seeded_request_starts_again_after_each_stop_and_finishes(roost, server):
    server.script = counter = Counter()
    with ThreadPoolExecutor() as pool:
        whole = pool.submit(list, pieces(roost, "content", seed=7))
        for _ in range(3):
            assert counter.next_run() == 0
            ok(roost.chat("m"))
        assert counter.next_run() == 0
        chat = pool.submit(roost.chat, "m")
        with pytest.raises(TimeoutError):
            chat.result(0.5)
        counter.ends.set()
        assert is_counting(whole.result())
        ok(chat.result())
    while not counter.runs.empty():  # a continuation, if the last run has ended before it caught up
        assert counter.next_run() > 0


def test_output_that_cannot_be_continued_is_rerun_and_may_finish_after_three_stops(roost, server):
    server.script = counter = Counter("reasoning_content")
    with ThreadPoolExecutor() as pool:
        whole = pool.submit(list, pieces(roost, "reasoning_content"))
        for _ in range(3):
            assert counter.next_run() == 0
            ok(roost.chat("m"))
        assert counter.next_run() == 0
        chat = pool.submit(roost.chat, "m")
        with pytest.raises(TimeoutError):
            chat.result(0.5)
        counter.ends.set()
        assert is_counting(whole.result())
        ok(chat.result())
    assert counter.runs.empty()
