"""The real Codex CLI, Claude Code and opencode through a real gateway and worker.

The model server is a stand-in with only chat completions and, like Qwen 3.5's template, room for one system message.
"""

import itertools
import json
import re
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import slow_start
from coding_agents import claude, codex, opencode
from example_cluster import ONE_AT_A_TIME, example_cluster, needs
from hang_timeout import HANG_TIMEOUT_S
from scripted_server import scripted_server

pytestmark = [pytest.mark.slow, ONE_AT_A_TIME]
CHAT = "/v1/chat/completions"
LOAD_S = 15  # longer than an agent takes to start or to run a tool, also on a busy machine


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


class LongTask:
    """A model that reads many long files, two in each answer. It rejects a prompt beyond its context, as llama.cpp does."""

    FILES = 32

    def __init__(self, folder, context_tokens, read):
        self.summaries, self.seen = 0, set()
        self._context_tokens, self._read = context_tokens, read
        self._unread = [folder / f"{number}.txt" for number in range(self.FILES)]
        for number, file in enumerate(self._unread):
            file.write_text(f"note-{number}.\n" + "".join(f"{uuid.uuid4()} {uuid.uuid4()}\n" for _ in range(100)))

    def __call__(self, call):
        if call.path != CHAT:
            return call.reply({"detail": "Not Found"}, 404)
        body = call.request_seen.json
        tokens = len(json.dumps(body)) // 4
        if tokens > self._context_tokens:
            message = f"request ({tokens} tokens) exceeds the available context size ({self._context_tokens} tokens)"
            return call.reply({"error": {"code": 400, "message": message, "type": "exceed_context_size_error"}}, 400)
        self.seen.update(re.findall(r"note-\d+", json.dumps(body["messages"])))
        deltas = self._deltas(body)
        end = {"index": 0, "delta": {}, "finish_reason": "tool_calls" if "tool_calls" in deltas[0] else "stop"}
        usage = {"prompt_tokens": tokens, "completion_tokens": 9, "total_tokens": tokens + 9}
        chunks = [{"choices": [{"index": 0, "delta": delta}]} for delta in deltas]
        return call.stream([*chunks, {"choices": [end]}, {"choices": [], "usage": usage}, b"data: [DONE]\n\n"])

    def _deltas(self, body):
        if not body.get("tools") or re.search("COMPACTION|create a detailed summary", json.dumps(body["messages"][-1])):
            self.summaries += 1
            return [{"content": "<summary>Some files have been read.</summary>"}]
        deltas = []
        for index, file in enumerate(self._unread[:2]):
            name, arguments = self._read(file)
            text = json.dumps(arguments)
            deltas.append({"tool_calls": [{"index": index, "id": f"c{file.stem}", "function": {"name": name, "arguments": text[:9]}}]})
            deltas.append({"tool_calls": [{"index": index, "function": {"arguments": text[9:]}}]})
        del self._unread[:2]
        return deltas or [{"content": "FINISHED"}]


@pytest.mark.parametrize(
    ("agent", "context_tokens", "read"),
    [
        pytest.param(codex, 32768, lambda file: ("exec_command", {"cmd": f"cat {file}", "login": False}), marks=needs("codex")),
        pytest.param(claude, 65536, lambda file: ("Read", {"file_path": str(file)}), marks=needs("claude")),
        pytest.param(claude, 30000, lambda file: ("Read", {"file_path": str(file)}), marks=needs("claude")),
        pytest.param(opencode, 32768, lambda file: ("read", {"filePath": str(file)}), marks=needs("opencode")),
    ],
    ids=["codex", "claude", "claude learns the context from the error", "opencode"],
)
@pytest.mark.sweep(2)
def test_an_agent_finishes_a_task_that_outgrows_the_context(running, tmp_path, agent, context_tokens, read):
    server, url = running
    server.script = task = LongTask(tmp_path, context_tokens, read)
    turn = agent(tmp_path, url, "m", "Read all files.", 4 * HANG_TIMEOUT_S)
    assert (turn.code, "FINISHED" in turn.answer) == (0, True), turn
    assert task.summaries
    assert len(task.seen) >= LongTask.FILES - 2 * task.summaries  # the last results before a summary may be left out of it


@needs("codex", "opencode")
@pytest.mark.sweep(0)
def test_two_agents_with_memory_for_one_model_each_keep_it_through_their_tool_calls(tmp_path):
    agents = {"a": codex, "b": opencode}
    with scripted_server() as for_codex, scripted_server() as for_opencode, ThreadPoolExecutor() as pool:
        catalogue, servers = "", {"a": for_codex, "b": for_opencode}
        for model, server in servers.items():
            (tmp_path / model).mkdir()
            for number in range(8):
                (tmp_path / model / f"{number}.txt").write_text(f"note-{number}")
            command = json.dumps([sys.executable, "-I", "-S", slow_start.__file__, "{port}", str(server.server_port), str(LOAD_S)])
            catalogue += f'[models.{model}]\ncommand = {command}\nsize = "100MB"\noptions.ready_path = "/v1/models"\n'
        script_calls(for_codex, [("exec_command", {"cmd": f"cat {number}.txt", "login": False}) for number in range(8)])
        script_calls(for_opencode, [("read", {"filePath": str(tmp_path / "b" / f"{number}.txt")}) for number in range(8)])

        with example_cluster(tmp_path, catalogue, "--memory", "110MB") as roost:
            url = str(roost.http.base_url).rstrip("/")
            turns = list(pool.map(lambda model: agents[model](tmp_path / model, url, model, "Read the notes.", 4 * HANG_TIMEOUT_S), agents))
            assert [(turn.code, "note-7" in turn.answer) for turn in turns] == [(0, True)] * 2, turns
            assert roost.report().cache.loads <= 4
