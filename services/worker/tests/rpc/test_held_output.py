"""A worker holds a bounded amount of background output, and does not stop a request whose output it has had to send."""

from types import SimpleNamespace
from unittest.mock import Mock

from roost.relay.messages import HttpChunk, HttpRequest
from roost.worker.requests.generation import GenerationRequest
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

        request = GenerationRequest(model="m", http=HttpRequest("/v1/completions", b"{}", is_stream=True), is_background=True)
        stream = SimpleNamespace(request=request, progress=RequestProgress(), is_holding=True, ended_by=None)
        stream.progress.job = Mock()
        return len([each async for each in held.pass_on(events(), stream)])

    async def second():
        assert await run(6) == 6

    assert await run(6, second()) == 0
    assert max(sizes) < 1000
    assert held.size_bytes == 0
    assert [call.kwargs for call in runtime.set_must_finish.call_args_list] == [{"must_finish": True}]
