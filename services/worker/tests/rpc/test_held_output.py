"""A worker holds a bounded amount of background output, and does not stop a request whose output it has had to send."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from one_call import text_request

from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.requests.progress import RequestProgress
from roost.worker.rpc import held_output


async def test_all_responses_share_one_bound(monkeypatch):
    monkeypatch.setattr(held_output, "MAX_HELD_BYTES", 1000)
    runtime, sizes = Mock(), []
    held = held_output.HeldOutput(runtime, lambda chunk: len(chunk.body))

    async def run(chunks, meanwhile=None):
        async def events():
            for _ in range(chunks):
                yield HttpChunk(b"x" * 100, 1, True)
                sizes.append(held.size_bytes)
            if meanwhile is not None:
                await meanwhile

        request = text_request(model="m", http=HttpRequest("/v1/completions", b"{}", is_stream=True), is_background=True)
        stream = SimpleNamespace(request=request, progress=RequestProgress(), is_holding=True, ended_by=None)
        stream.progress.job = Mock()
        return len([each async for each in held.pass_on(events(), stream)])

    async def second():
        assert await run(6) == 6

    assert await run(6, second()) == 0
    assert max(sizes) < 1000
    assert held.size_bytes == 0
    assert [call.kwargs for call in runtime.set_must_finish.call_args_list] == [{"must_finish": True}]


@pytest.mark.parametrize("prefers_rerun", [False, True])
async def test_a_request_that_starts_again_after_each_stop_must_finish_even_if_it_has_sent_text(prefers_rerun):
    held = held_output.HeldOutput(Mock(), lambda chunk: len(chunk.body))
    http = HttpRequest("/v1/completions", b"{}", is_stream=True, can_continue=True)
    request = text_request(model="m", http=http, is_background=True, generation_id=b"x" * 16)

    async def events(progress):
        for _ in range(2 * held_output.MIN_SENT_TOKENS):
            progress.token(0.0)
            yield HttpChunk(b"x", 1, True)

    for _ in range(held_output.MAX_STOPS):
        stream = SimpleNamespace(request=request, progress=RequestProgress(), is_holding=True, ended_by=None)
        stream.progress.prefers_rerun = prefers_rerun
        assert [each async for each in held.pass_on(events(stream.progress), stream)]
        held.record_stop(request)
    assert held.must_finish(request) == prefers_rerun
