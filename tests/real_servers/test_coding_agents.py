"""The real Codex CLI and opencode through a real gateway and worker.

The model server is a stand-in with only chat completions and, like Qwen 3.5's template, room for one system message.
"""

import itertools
import json
import uuid

import pytest
from coding_agents import codex, opencode
from example_cluster import ONE_AT_A_TIME, example_cluster, needs
from scripted_server import scripted_server

pytestmark = [pytest.mark.slow, ONE_AT_A_TIME]
CHAT = "/v1/chat/completions"


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with scripted_server() as server:
        catalogue = f'[models.m]\nengine = "openai"\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"\n'
        with example_cluster(tmp_path_factory.mktemp("agents"), catalogue) as roost:
            yield server, str(roost.http.base_url).rstrip("/")


@pytest.fixture
def note(tmp_path):
    """A file whose text the model can learn only through a tool."""
    (tmp_path / "note.txt").write_text(uuid.uuid4().hex)
    return tmp_path / "note.txt"


def script_calls(server, calls):
    """Make the model call each tool in turn, and then answer with the tools' results."""

    def script(call):
        if call.path != CHAT:
            return call.reply({"detail": "Not Found"}, 404)
        messages = call.request_seen.json["messages"]
        if any(message["role"] in ("system", "developer") for message in messages[1:]):
            return call.reply({"error": {"message": "System message must be at the beginning"}}, 400)
        results = [message["content"] for message in messages if message["role"] == "tool"]
        if len(results) < len(calls):
            name, arguments = calls[len(results)]
            function = {"name": name, "arguments": json.dumps(arguments)}
            delta, reason = {"tool_calls": [{"index": 0, "id": f"c{len(results)}", "type": "function", "function": function}]}, "tool_calls"
        else:
            delta, reason = {"content": f"The tools said: {results}"}, "stop"
        choices = [{"index": 0, "delta": {"role": "assistant", **delta}}, {"index": 0, "delta": {}, "finish_reason": reason}]
        return call.stream([*({"choices": [choice]} for choice in choices), b"data: [DONE]\n\n"])

    server.received.clear()
    server.script = script


def assert_each_prompt_extends_the_last(server):
    chats = [received.json for received in server.received if received.path == CHAT]
    assert len(chats) > 1
    assert [message["role"] for message in chats[0]["messages"]] == ["system", "user"]
    for earlier, later in itertools.pairwise(chats):
        assert (later["tools"], later["messages"][: len(earlier["messages"])]) == (earlier["tools"], earlier["messages"])


@needs("codex")
@pytest.mark.e2e
def test_codex_completes_a_turn_with_a_command_and_a_tool_of_a_namespace(running, note):
    server, url = running
    script_calls(
        server,
        [
            ("exec_command", {"cmd": "cat note.txt", "login": False}),
            ("goals__create_goal", {"objective": "Learn to whistle"}),
            ("goals__update_goal", {"status": "complete"}),
        ],
    )
    turn = codex(note.parent, url, "m", "Read the note.")
    assert (turn.code, note.read_text() in turn.answer, "Learn to whistle" in turn.answer) == (0, True, True), turn
    assert_each_prompt_extends_the_last(server)


@needs("codex")
def test_codex_shows_why_a_stream_failed(running, tmp_path):
    server, url = running
    call_without_name = {"choices": [{"index": 0, "delta": {"tool_calls": [{"index": 0, "function": {}}]}}]}
    events = [{"choices": [{"index": 0, "delta": {"content": "I"}}]}, call_without_name]
    server.script = lambda call: call.stream(events) if call.path == CHAT else call.reply({}, 404)
    turn = codex(tmp_path, url, "m", "Hello")
    assert (turn.code, "the model server" in turn.log) == (1, True), turn.log


@needs("opencode")
def test_opencode_completes_a_turn_with_a_tool_call(running, note):
    server, url = running
    script_calls(server, [("read", {"filePath": str(note)})])
    turn = opencode(note.parent, url, "m", "Read the note.")
    assert (turn.code, note.read_text() in turn.answer) == (0, True), turn.log
    assert_each_prompt_extends_the_last(server)
