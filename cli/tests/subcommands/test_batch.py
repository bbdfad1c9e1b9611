"""The input and output files of `roost batch`, and how it reacts to a gateway's errors. The gateway is a stand-in."""

import asyncio
import json
import socket

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from roost.cli.batch import sender
from roost.cli.batch.lines import read_items
from roost.cli.batch.results import open_results
from roost.cli.runner import error_text
from roost.cluster.errors import InvalidField
from roost.flow.errors import ClusterUnreachable


def line(custom_id="one", model="small", **fields):
    return json.dumps(
        {"custom_id": custom_id, "method": "POST", "url": "/v1/completions", "body": {"model": model, "prompt": "é"}} | fields,
        ensure_ascii=False,
    )


def items_of(*lines, models=()):
    return read_items("\n".join(lines).encode(), models)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_encodings_and_line_ends_do_not_change_the_requests(encoding):
    assert read_items(f"{line()}\r\n\r\n".encode(encoding), ()) == items_of(line())


@pytest.mark.parametrize(
    "bad",
    [
        "{",
        "[1]",
        line(),
        *(line(custom_id) for custom_id in (7.5, True, None, "", [7])),
        line("b", url="http://example.com/"),
        line("b", url="//a/b"),
        *(line("b", url=url) for url in ("/./admin/v1/load", "/%61dmin/v1/load", "/%2561dmin/v1/load", "/api/pull", "/v1/api/pull/")),
        line("b", body=1),
        line("b", ""),
        line("b", method="GET"),
    ],
)
def test_a_bad_line_costs_only_itself(bad):
    assert [(item.line, bool(item.problem)) for item in items_of(line(), bad, line("last"))] == [(1, False), (2, True), (3, False)]


@pytest.mark.parametrize("content", [b"", b"a,b\n1,2\n", b'[{"custom_id": "a"}]'])
def test_a_file_without_any_request_is_rejected(content):
    with pytest.raises(InvalidField):
        read_items(content, ())


def write(path, items, *, failing=(), retries_failed=False):
    """Finish the items that are left, and return their ids."""
    with open_results(path, items, retries_failed=retries_failed) as results:
        left = [item for item in items if item.id not in results.done]
        for item in left:
            results.add(item, None, {"code": "x"} if item.problem or item.custom_id in failing else None)
    return [item.custom_id for item in left]


def test_failed_rows_are_replaced_when_asked_or_when_their_line_is_corrected(tmp_path):
    path = tmp_path / "out.jsonl"
    write(path, items_of(line("a"), line("b"), "{"), failing=["b"])
    corrected = items_of(line("a"), line("b"), line("c"))
    assert write(path, corrected) == ["c"]
    assert write(path, corrected, retries_failed=True) == ["b"]
    assert [(row["custom_id"], row["error"]) for row in map(json.loads, path.read_text().splitlines())] == [(each, None) for each in "acb"]


def test_whole_numbers_as_ids_come_back_as_given_also_after_a_resume(tmp_path):
    path, given = tmp_path / "out.jsonl", [0, 1, "1", -2, 2**70]
    items = items_of(*map(line, given))
    assert not any(item.problem for item in items)
    write(path, items[:2], failing=[1])
    assert write(path, items, retries_failed=True) == given[1:]
    assert write(path, items) == []
    assert [json.loads(row)["custom_id"] for row in path.read_text().splitlines()] == given
    assert items_of(line(1), line(1))[1].problem


def test_another_model_adds_to_the_same_output(tmp_path):
    write(tmp_path / "out", items_of(line(), models=["a"]))
    write(tmp_path / "out", items_of(line(), models=["b"]))
    assert [json.loads(row)["model"] for row in (tmp_path / "out").read_text().splitlines()] == ["a", "b"]


def test_an_output_with_anything_else_in_it_is_left_alone(tmp_path):
    path = tmp_path / "out.jsonl"
    write(path, items_of(line(body={"model": "small", "prompt": "another"})))
    for content in (path.read_text(), line(), "my notes"):
        path.write_text(content)
        with pytest.raises(InvalidField):
            write(path, items_of(line()))
        assert path.read_text() == content


def test_two_runs_cannot_share_an_output(tmp_path):
    with open_results(tmp_path / "out", [], retries_failed=False), pytest.raises(InvalidField):
        write(tmp_path / "out", [])


def send(monkeypatch, *responses):
    """Send one item to a gateway that gives these responses (None: a dropped connection). Return the recorded statuses."""
    left, recorded = iter(responses), []

    async def respond(request):
        if (response := next(left)) is None:
            request.transport.abort()
            return web.Response()
        return web.json_response({"error": {"code": response[1]}}, status=response[0])

    async def run():
        async with RawTestServer(respond) as gateway:
            url = f"127.0.0.1:{gateway.port}/v1"
            await sender.BatchSender(url, "", lambda _item, response, _error: recorded.append(response["status_code"])).run(
                items_of(line()), 1
            )

    monkeypatch.setattr(sender, "MAX_PAUSE_S", 0.0)
    asyncio.run(run())
    return recorded


def test_a_full_queue_and_a_restart_are_waited_out(monkeypatch):
    assert send(monkeypatch, *[(429, "no_capacity")] * 20, None, None, *[(503, "server_stopping")] * 9, (200, "")) == [200]


@pytest.mark.parametrize("status", [400, 500])
def test_a_lasting_error_gets_its_row(monkeypatch, status):
    assert send(monkeypatch, *[(status, "x")] * sender.ATTEMPTS) == [status]


@pytest.mark.parametrize("response", [(401, "x"), (429, "insufficient_quota")])
def test_a_bad_key_or_a_spent_quota_stops_the_batch(monkeypatch, response):
    with pytest.raises(sender.BatchStopped):
        send(monkeypatch, response)


def test_a_model_that_cannot_load_gets_its_row_soon(monkeypatch):
    assert send(monkeypatch, *[(502, "model_load_failed")] * 2) == [502]


async def test_a_frozen_gateway_stops_the_batch(monkeypatch):
    for name in ("PROBE_S", "CONNECT_S", "OUTAGE_S"):
        monkeypatch.setattr(sender, name, 0.05)
    with socket.create_server(("127.0.0.1", 0)) as frozen, pytest.raises(ClusterUnreachable):
        await sender.BatchSender(f"127.0.0.1:{frozen.getsockname()[1]}", "", print).run(items_of(line()), 1)


async def test_the_advice_for_a_missing_gateway_names_the_flag_that_the_command_has():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ClusterUnreachable) as caught:
            await sender.BatchSender(f"127.0.0.1:{closed.getsockname()[1]}", "", print).check_gateway()
    assert "--url" in error_text(caught.value)
