"""Scripted models reason and call tools on the real llama.cpp, with default sampling and the limit that agents state."""

import asyncio
import json
import shutil
from contextlib import aclosing
from dataclasses import replace

import psutil
import pytest
from engine_subjects import needs_xllamacpp
from forced_pauses import pause_every
from installed_servers import SEARCH_PATH
from llama_meter import LlamaMeter, needs_meter
from one_call import Token, run_on, text_request
from scripted_gguf import QWEN_TEMPLATE, WRITE_TOOL, call_pieces, unique_words, write_reciter
from server_worker import eventually, worker_with
from structlog.testing import capture_logs

from roost.cluster.errors import EngineFailed, HandedOver
from roost.cluster.replica import Replica
from roost.flow.stream_events import Phase
from roost.relay.deltas import JoinedResponse
from roost.relay.routes import HttpChunk, HttpRequest
from roost.relay.sse import split_events
from roost.worker.core.cache.residency import Cause
from roost.worker.engines.gguf.settings import checkpoint_spacing_of
from roost.worker.engines.slots import claims, pool
from roost.worker.engines.upstream.client import UpstreamClient
from roost.worker.recipes import options
from roost.worker.requests.generation import Generated
from roost.worker.requests.progress import RequestProgress

pytestmark = [needs_xllamacpp, pytest.mark.slow]
THOUGHT, TEXT, FILE = unique_words(40), unique_words(40, 40), unique_words(1500, 80)
ANSWER = ["<think>", "\nFirst", *THOUGHT, ".\n", "</think>", "\n\n", "Then", *TEXT, *call_pieces(FILE)]
FORCED = [*ANSWER[:45], *call_pieces(FILE[:60])]
AGENT = {"tools": [WRITE_TOOL], "max_tokens": 32_000}


def serving(folder, pieces=ANSWER, template=QWEN_TEMPLATE, keys="", memory="2GB", **shape):
    path = write_reciter(folder / "m.gguf", template, pieces, **shape)
    return worker_with(folder, f'[models.m]\nsource = "path:{path}"\n{keys}\n', memory=memory, threads=1)


class Chat:
    """One chat. `body` grows as its stream arrives."""

    def __init__(self, running, text="hi", level=0, **fields):
        self.body = b""
        self.progress = RequestProgress()
        self._level = level
        self._fields = {"messages": [{"role": "user", "content": text}], "stream": True, **fields}
        self.task = asyncio.create_task(self._run(running))

    async def _run(self, running):
        http = HttpRequest("/v1/chat/completions", json.dumps(self._fields).encode(), is_stream=self._fields["stream"])
        async for event in run_on(running.runtime, text_request(model="m", http=http, priority=self._level), self.progress):
            self.body += event.body if isinstance(event, HttpChunk) else b""
        return event

    async def answer(self):
        """Return the reasoning, the text, the calls' arguments, the finish reason and the counts."""
        completed = await self.task
        joined = JoinedResponse(is_chat=True)
        for _, data in split_events(self.body):
            joined.add(data or {})
        [choice] = (joined.whole() if self._fields["stream"] else json.loads(self.body))["choices"]
        message = choice["message"]
        arguments = [json.loads(call["function"]["arguments"]) for call in message.get("tool_calls", ())]
        counts = completed.prompt_tokens, completed.completion_tokens
        return message.get("reasoning_content"), message["content"], arguments, choice["finish_reason"], counts


@pytest.fixture
def meter(tmp_path, monkeypatch):
    made = LlamaMeter(tmp_path)
    monkeypatch.setenv("LD_PRELOAD", made.environment["LD_PRELOAD"])
    return made


@pytest.fixture
def small_start(monkeypatch):
    """Start the tiny model with the cache of a real one in RAM."""
    monkeypatch.setattr(options, "MAX_START_TOKENS", 4096)


@pytest.fixture
def space_for_one_agent(monkeypatch):
    """Plan no cache for agents that have not come."""
    monkeypatch.setattr("roost.worker.core.memory.choice._tokens_with_spare", lambda *_: 0)


def pauses_in(logs):
    return [line for line in logs if line["event"] in ("response_paused", "request_retried")]


@needs_meter
@pytest.mark.e2e
@pytest.mark.parametrize("is_stream", [True, False])
async def test_a_lone_tool_call_is_generated_once_on_a_cache_that_was_planned_for_it(tmp_path, meter, small_start, is_stream):
    async with serving(tmp_path) as running:
        with capture_logs() as logs:
            *_, arguments, reason, counts = await Chat(running, stream=is_stream, **AGENT).answer()
        assert (arguments, reason) == ([{"text": "".join(FILE)}], "tool_calls")
        assert (meter.tokens, pauses_in(logs), running.runtime.core.lifecycle.loads) == (pytest.approx(sum(counts), abs=4), [], 1)


@needs_meter
async def test_a_tool_call_streams_and_a_prompt_that_waits_for_its_end_blocks_no_short_request(tmp_path, meter, small_start):
    async with serving(tmp_path, keys="limits.parallel = 2") as running:
        meter.set_pace(0.02)
        writing = Chat(running, **AGENT)
        await eventually(lambda: FILE[0].encode() in writing.body)
        meter.set_pace(0.5)  # the call would now outlast the test
        long = Chat(running, "x" * 25_000, max_tokens=1)
        await eventually(lambda: running.runtime.core.slots.waits.waiting)
        await Chat(running, max_tokens=1).task
        assert (FILE[-1].encode() in writing.body, long.task.done(), running.runtime.core.lifecycle.loads) == (False, False, 1)
        meter.set_pace(0)
        assert (await writing.answer())[2] == [{"text": "".join(FILE)}]
        assert (await long.task).prompt_tokens > 25_000


@needs_meter
@pytest.mark.parametrize("is_stream", [True, False])
async def test_text_pauses_at_once_for_a_prompt_that_needs_a_larger_cache(tmp_path, meter, small_start, is_stream):
    async with serving(tmp_path, ["Start", *FILE]) as running:
        meter.set_pace(0.02)
        text = Chat(running, max_tokens=32_000, stream=is_stream)
        await eventually(lambda: meter.tokens > 60)
        meter.set_pace(0.5)
        long = Chat(running, "x" * 6000, max_tokens=1)
        await eventually(lambda: running.runtime.core.lifecycle.loads == 2)
        meter.set_pace(0)
        await long.task
        assert (await text.answer())[1] == "Start" + "".join(FILE)


@needs_meter
async def test_a_call_that_the_cache_has_no_space_for_gets_a_larger_one_before_its_first_event(tmp_path, meter, small_start, monkeypatch):
    monkeypatch.setattr("roost.worker.context.request_fit.unpausable_tokens", lambda *_, **__: 0)  # as if the estimate had been too low
    pause_every(monkeypatch, 10**6)
    async with serving(tmp_path) as running:
        with capture_logs() as logs:
            answer = await Chat(running, **AGENT).answer()
        assert (answer[2], len(pauses_in(logs)), running.runtime.core.lifecycle.loads) == ([{"text": "".join(FILE)}], 1, 2)


@needs_meter
async def test_a_call_that_begins_beside_a_short_request_gets_a_larger_cache_once_that_has_ended(tmp_path, meter, small_start):
    async with serving(tmp_path) as running:
        await running.runtime.load("m")
        meter.set_pace(0.02)
        title = Chat(running, max_tokens=200)
        await eventually(lambda: title.body)
        writing = Chat(running, **AGENT)
        await eventually(lambda: FILE[0].encode() in writing.body)
        assert FILE[-1].encode() not in writing.body
        meter.set_pace(0)
        assert (await writing.answer())[2] == [{"text": "".join(FILE)}]


@needs_meter
async def test_text_gives_way_to_an_urgent_prompt(tmp_path, meter):
    async with serving(tmp_path, ["Start", *FILE], keys="limits.context_tokens = 4096") as running:
        await running.runtime.load("m")
        running.runtime.core.times.set_load_s("m", 1e6)  # so that waiting never earns a larger cache
        meter.set_pace(0.05)
        text, short = Chat(running, "x" * 2000, max_tokens=32_000), Chat(running, max_tokens=500)
        await eventually(lambda: text.body and short.body)
        await Chat(running, "y" * 2000, level=5, max_tokens=1).task
        assert not short.task.done()
        assert not text.task.done()
        meter.set_pace(0)
        assert (await text.answer())[1] == "Start" + "".join(FILE)
        await short.task


@needs_meter
async def test_text_does_not_give_way_on_a_server_whose_settings_have_changed(tmp_path, meter):
    """The text runs alone. Beside another request, their margins could fill the cache, which pauses it too."""
    async with serving(tmp_path, ["Start", *FILE], keys="limits.context_tokens = 4096") as running:
        await running.runtime.load("m")
        core = running.runtime.core
        core.times.set_load_s("m", 1e6)  # so that waiting never earns a larger cache
        meter.set_pace(0.05)
        text = Chat(running, "x" * 2000, max_tokens=32_000)
        await eventually(lambda: text.body)
        wait = core.slots.waits.wait

        def wait_while_the_settings_change(job, **how):
            core._dispatcher.mark_outdated(job.lease.residency, Cause("restarted", "its settings have changed"))
            wait(job, **how)
            meter.set_pace(0)

        core.slots.waits.wait = wait_while_the_settings_change
        await Chat(running, "y" * 2000, level=5, max_tokens=1).task
        assert FILE[-1].encode() in text.body
        assert (await text.answer())[1] == "Start" + "".join(FILE)


async def test_an_unstreamed_completion_has_the_ids_of_split_characters(tmp_path):
    async with serving(tmp_path, ["a1", "<0xC3>", "<0xA9>", "b1"]) as running:
        http = HttpRequest("/completion", json.dumps({"prompt": "x", "n_predict": 600, "return_tokens": True}).encode())
        events = [event async for event in run_on(running.runtime, text_request(model="m", http=http))]
    response = json.loads(b"".join(event.body for event in events if isinstance(event, HttpChunk)))
    assert (response["content"], len(response["tokens"])) == ("a1\u00e9b1", response["tokens_predicted"])


async def test_agents_that_start_together_get_a_cache_in_which_none_of_their_calls_is_held(tmp_path, space_for_one_agent, monkeypatch):
    monkeypatch.setattr("roost.worker.core.time_estimates.MEDIAN_STEP_S", 1e6)
    monkeypatch.setattr("roost.worker.core.memory.tool_calls.PLAIN_WAIT_S", 1e7)  # one agent's call may begin before the last has a slot
    async with serving(tmp_path) as running:
        with capture_logs() as logs:
            answers = await asyncio.gather(*(Chat(running, str(number), **AGENT).answer() for number in range(4)))
    assert [answer[2] for answer in answers] == [[{"text": "".join(FILE)}]] * 4
    assert not [line for line in logs if line["event"] == "tool_call_held"]


SHORT_START = [*TEXT[:3], *call_pieces(FILE)]


@pytest.fixture
def patient(monkeypatch, small_start, space_for_one_agent):
    """Agents' steps count as so long that no wait for a call ends by its limit."""
    monkeypatch.setattr("roost.worker.core.time_estimates.MEDIAN_STEP_S", 1e6)
    monkeypatch.setattr("roost.worker.core.memory.tool_calls.PLAIN_WAIT_S", 1e7)
    monkeypatch.setattr("roost.worker.execution.readiness.LOGGED_WAIT_S", 0)


def waiting(running):
    """Return the agents that wait in the queue for others' calls."""
    return [job for job in running.runtime.core.slots.waits.agents if job.granted_at is None]


async def endless_call(running, meter):
    """Return an agent whose call streams, and would outlast the test."""
    meter.set_pace(0.02)
    agent = Chat(running, "w" * 1000, **AGENT)
    await eventually(lambda: FILE[0].encode() in agent.body)
    meter.set_pace(0.5)
    return agent


@needs_meter
@pytest.mark.parametrize("memory", ["2GB", "shared:2GB"])
@pytest.mark.sweep(1)
async def test_agents_that_start_during_a_call_get_one_restart_after_it_and_keep_nobody_out(tmp_path, meter, patient, memory):
    async with serving(tmp_path, SHORT_START, memory=memory, trained=8192) as running:
        with capture_logs() as logs:
            agents = [await endless_call(running, meter), *(Chat(running, letter * 1000, **AGENT) for letter in "xyz")]
            await eventually(lambda: len(waiting(running)) == 3)
            await Chat(running, max_tokens=1).task
            assert (agents[0].task.done(), running.runtime.core.lifecycle.loads) == (False, 1)
            assert running.runtime.request_status(agents[1].progress).phase is Phase.QUEUED
            meter.set_pace(0)
            assert [(await each.answer())[2] for each in agents] == [[{"text": "".join(FILE)}]] * 4
        assert running.runtime.core.lifecycle.loads == 2
    assert not [line for line in logs if line["event"] in ("tool_call_held", "response_paused")]
    assert {line["lacks_memory"] for line in logs if line["event"] == "waited_for_kv_cache"} == {False}


@needs_meter
async def test_the_log_says_that_a_call_was_held_for_lack_of_memory(tmp_path, meter, patient):
    async with serving(tmp_path, SHORT_START, trained=8192) as running:
        await running.runtime.load("m")
        one_agent = running.runtime.core.sizer.options_of(Replica("m")).sizes.covering(12_288).holding.size_bytes
    async with serving(tmp_path, SHORT_START, memory=one_agent, trained=8192) as running:
        with capture_logs() as logs:
            first, second = await endless_call(running, meter), Chat(running, "x" * 1000, **AGENT)
            await eventually(lambda: TEXT[2].encode() in second.body)
            meter.set_pace(0)
            await asyncio.gather(first.task, second.task)
    assert [line["lacks_memory"] for line in logs if line["event"] == "tool_call_held"] == [True]


@needs_meter
async def test_a_call_that_outlasts_a_wait_lets_the_agent_run_beside_it(tmp_path, meter, patient):
    async with serving(tmp_path, SHORT_START, trained=8192) as running:
        agents = [await endless_call(running, meter), Chat(running, "x" * 1000, **AGENT)]
        await eventually(lambda: waiting(running))
        waits, [job] = running.runtime.core.slots.waits, waiting(running)
        waits.agents[job] = waits.agents[job]._replace(began_at=-1e8, until=0)
        await eventually(lambda: TEXT[2].encode() in agents[1].body)
        assert (agents[0].task.done(), running.runtime.core.lifecycle.loads) == (False, 1)
        meter.set_pace(0)
        assert [(await each.answer())[2] for each in agents] == [[{"text": "".join(FILE)}]] * 2


@needs_meter
async def test_a_response_that_has_failed_over_waits_for_no_call(tmp_path, meter, patient):
    body = json.dumps({"messages": [{"role": "user", "content": "x" * 1000}], "stream": True, **AGENT}).encode()
    http = HttpRequest("/v1/chat/completions", body, is_stream=True, can_continue=True)
    resumed = text_request(model="m", http=http, generated=Generated(tokens=1, text=TEXT[0]))
    async with serving(tmp_path, SHORT_START, trained=8192) as running:
        first = await endless_call(running, meter)
        async with aclosing(run_on(running.runtime, resumed)) as events:
            async for event in events:
                if isinstance(event, HttpChunk) and TEXT[2].encode() in event.body:
                    break
        assert not first.task.done()
        meter.set_pace(0)
        await first.task


@needs_meter
async def test_an_agent_that_waits_for_a_call_is_not_left_behind_by_a_crash(tmp_path, meter, patient):
    async with serving(tmp_path, SHORT_START, trained=8192) as running:
        first, second = await endless_call(running, meter), Chat(running, "x" * 1000, **AGENT)
        await eventually(lambda: waiting(running))
        psutil.Process(running.runtime.host.model(waiting(running)[0]).pid).kill()
        meter.set_pace(0)
        with pytest.raises(EngineFailed):
            await first.task
        assert (await second.answer())[2] == [{"text": "".join(FILE)}]
        assert not running.runtime.core.slots.waits.agents


async def test_tools_that_the_template_cannot_show_are_rejected_and_get_no_cache(tmp_path, small_start):
    async with serving(tmp_path, TEXT, PLAIN) as running:
        errors = await asyncio.gather(*(Chat(running, str(number), **AGENT).task for number in range(4)), return_exceptions=True)
        assert [error.field for error in errors] == ["tools"] * 4
        assert (running.runtime.core.lifecycle.loads, running.runtime.core.cache.get(Replica("m")).option.tokens < 16_384) == (1, True)


async def test_a_chat_takes_no_more_ram_than_one_whole_context(tmp_path):
    async with serving(tmp_path, TEXT, trained=32_768) as running:
        await Chat(running, "x" * 20_000, max_tokens=32_000).answer()
        one_context = running.runtime.core.sizer.options_of(Replica("m")).sizes.covering(32_768)
        assert running.runtime.core.cache.get(Replica("m")).holding.size_bytes <= one_context.holding.size_bytes


async def test_a_stated_context_still_gets_space_for_a_second_agent(tmp_path):
    async with serving(tmp_path, FORCED, keys="limits.context_tokens = 8192", trained=32_768) as running:
        await Chat(running, "x" * 1000, **AGENT).answer()
        assert running.runtime.preparation.recipes.running[Replica("m")].spec.cache_tokens >= 2 * 8192


async def test_the_space_for_later_agents_does_not_thin_out_the_first_ones_checkpoints(tmp_path, small_start):
    spacings = []
    for slots in (2, 4):
        async with serving(tmp_path, FORCED, keys=f"limits.parallel = {slots}", trained=131_072) as running:
            await Chat(running, "x" * 1000, **AGENT).answer()
            spec = running.runtime.preparation.recipes.running[Replica("m")].spec
            spacings.append((spec.cache_tokens, checkpoint_spacing_of(spec)))
    assert spacings[1][0] > 1.5 * spacings[0][0]
    assert spacings[1][1] == pytest.approx(spacings[0][1], rel=0.05)


async def test_the_space_for_a_second_agent_leaves_another_model_that_for_its_first(tmp_path, small_start):
    other = f'[models.other]\nsource = "path:{tmp_path}/m.gguf"'
    async with serving(tmp_path, keys=other) as running:
        await running.runtime.load("m")
        agents_bytes = running.runtime.core.sizer.options_of(Replica("m")).sizes.covering(12_288).holding.size_bytes
    async with serving(tmp_path, keys=other, memory=2 * agents_bytes + 1000) as running:
        await Chat(running, "x" * 1000, **AGENT).answer()
        assert running.runtime.core.cache.get(Replica("m")).holding.size_bytes <= agents_bytes


@needs_meter
async def test_the_time_of_a_held_call_counts_as_decoding(tmp_path, meter, monkeypatch):
    monkeypatch.setattr("roost.worker.engines.slots.leases.Slot.start_tool_call", lambda *_, **__: False)
    async with serving(tmp_path, call_pieces(FILE[:50])) as running:
        await running.runtime.load("m")
        meter.set_pace(0.01)
        progress = RequestProgress()
        body = json.dumps({"messages": [{"role": "user", "content": "hi"}], "stream": True, **AGENT}).encode()
        request = text_request(model="m", http=HttpRequest("/v1/chat/completions", body, is_stream=True))
        monkeypatch.setattr(progress, "token", lambda *_: 0)  # as if nothing had been sent before the caller left
        _ = [event async for event in run_on(running.runtime, request, progress)]
    assert progress.running_status(0.0).phase is Phase.DECODE


async def test_a_stream_that_cannot_pause_does_not_start_on_a_server_that_is_about_to_restart(tmp_path, small_start, monkeypatch):
    claim_for_response, others = pool.claim_for_response, []

    async def claim_during_a_restart(slots, response, prompt):
        if not others:
            others.append(Chat(running, "x" * 25_000, max_tokens=1))
            await eventually(lambda: running.runtime.core.cache.get(Replica("m")).is_growing)
        return await claim_for_response(slots, response, prompt)

    monkeypatch.setattr(pool, "claim_for_response", claim_during_a_restart)
    async with serving(tmp_path) as running:
        chat = Chat(running, grammar='root ::= "Then"', max_tokens=1000)
        await eventually(lambda: chat.body)
        assert running.runtime.core.lifecycle.loads == 2
        assert (await chat.answer())[1] == "Then"
        assert (await others[0].task).prompt_tokens > 25_000


async def test_agents_whose_calls_do_not_fit_together_all_get_them_whole(tmp_path):
    async with serving(tmp_path, keys="limits.context_tokens = 4096") as running:
        await running.runtime.load("m")
        running.runtime.core.times.set_load_s("m", 1e6)  # so that waiting never earns a larger cache
        chats = [Chat(running, str(number) * 500, stream=number > 0, **AGENT) for number in range(4)]
        for chat in chats:
            assert (await chat.answer())[2:4] == ([{"text": "".join(FILE)}], "tool_calls")


@pytest.mark.parametrize(
    ("pieces", "fields"),
    [
        (ANSWER, AGENT),
        (FORCED, {**AGENT, "tool_choice": "required"}),
        (ANSWER, {**AGENT, "thinking_budget_tokens": 30}),
        (ANSWER, {**AGENT, "thinking_budget_tokens": 100}),
    ],
    ids=["a call", "a forced call", "a budget that ends", "an ample budget"],
)
@pytest.mark.sweep(2)
async def test_a_paused_answer_with_reasoning_is_the_one_that_was_not_paused(tmp_path, monkeypatch, pieces, fields):
    async with serving(tmp_path, pieces) as running:
        whole = await Chat(running, **fields).answer()
        pause_every(monkeypatch, 13)
        for is_stream in (True, False):
            with capture_logs() as logs:
                assert (await Chat(running, stream=is_stream, **fields).answer())[:4] == whole[:4]
            assert len(pauses_in(logs)) >= 3


HISTORY = "{% for m in messages %}<|{{ m.role }}|>"
REASONED = "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}<|end|>{% endfor %}"
# llama.cpp chooses its parser for Qwen3.5 by these words.
XML_CALLS = "{# <tool_call> <function= <parameter= #}{% for m in messages %}<|im_start|>{{ m.role }}\n" + REASONED


PLAIN = HISTORY + REASONED + "{% if add_generation_prompt %}<|assistant|>{% endif %}"
TURNED_OFF = HISTORY + REASONED + "{% if add_generation_prompt %}<|assistant|></think>{% endif %}"
ALWAYS_OFF = TURNED_OFF.replace("</think>{% endif %}{{", "</think>{% elif m.role == 'assistant' %}</think>{% endif %}{{")
SWITCHED_ON = PLAIN + "{% if add_generation_prompt and enable_thinking is false %}<think></think>{% endif %}"
OPENED = XML_CALLS + "{% if add_generation_prompt %}<|im_start|>assistant\n<think>\n{% endif %}"
PROGRAM = shutil.which("llama-server", path=SEARCH_PATH)
PRESET = f'preset = "llama.cpp"\noptions.program = "{PROGRAM}"'
needs_preset = pytest.mark.skipif(not PROGRAM, reason="needs llama-server")


@pytest.fixture
def prompts(monkeypatch):
    """The prompt of each call to the server, after its template."""
    found, count_prompt = [], claims.count_prompt

    async def watched(*arguments):
        counted = await count_prompt(*arguments)
        found.append(counted.text)
        return counted

    monkeypatch.setattr(claims, "count_prompt", watched)
    monkeypatch.setattr(claims, "BOUND_SHARE", 0)
    return found


@pytest.mark.parametrize("keys", ["", pytest.param(PRESET, marks=needs_preset)], ids=["built-in", "preset"])
@pytest.mark.parametrize(
    ("template", "start"),
    [(PLAIN, []), (TURNED_OFF, []), (PLAIN, ["<think></think>"]), (OPENED, ["First", ".\n</think>\n\n"])],
    ids=["no reasoning", "reasoning is turned off", "empty reasoning", "a newline before the tag"],
)
async def test_a_continued_prompt_is_what_was_generated(tmp_path, monkeypatch, prompts, template, start, keys):
    pause_every(monkeypatch, 13)
    pieces = [*start, "Then", *TEXT]
    async with serving(tmp_path, pieces, template, keys) as running:
        assert (await Chat(running).answer())[1].lstrip() == "Then" + "".join(TEXT)
    assert prompts[1:] == [prompts[0] + "".join(pieces[:tokens]) for tokens in (13, 26, 39)]


@needs_preset
async def test_a_presets_own_chat_template_is_kept(tmp_path, prompts):
    async with serving(tmp_path, TEXT, PLAIN, PRESET + '\nargs = ["--no-jinja", "--chat-template", "zephyr"]') as running:
        await Chat(running).answer()
    assert "<|end|>" not in prompts[0]


@pytest.mark.parametrize(
    ("template", "start"),
    [(PLAIN, []), (ALWAYS_OFF, []), (OPENED, ["\n</think>\n\n"]), (SWITCHED_ON, ["<think></think>"])],
    ids=["no reasoning", "reasoning is turned off", "the model has closed the block", "the model has written an empty block"],
)
async def test_the_prompt_after_a_failover_is_what_was_generated(tmp_path, monkeypatch, prompts, template, start):
    pause_every(monkeypatch, 13)
    words = ["Then", *TEXT]
    body = json.dumps({"messages": [{"role": "user", "content": "hi"}], "stream": True}).encode()
    request = text_request(model="m", http=HttpRequest("/v1/chat/completions", body, is_stream=True, can_continue=True))
    async with serving(tmp_path, [*start, *words], template) as running:
        await Chat(running, max_tokens=1).task
        resumed = replace(request, generated=Generated(tokens=20, text="".join(words[:20])))
        events = [event async for event in run_on(running.runtime, resumed)]
    streamed = b"".join(event.body for event in events if isinstance(event, HttpChunk))
    texts = [choice["delta"].get("content") or "" for _, data in split_events(streamed) for choice in (data or {}).get("choices", ())]
    texts += [event.text for event in events if isinstance(event, Token)]
    assert "".join(texts) == "".join(words[20:])
    assert prompts[1:] == [prompts[0] + "".join([*start, *words[:tokens]]) for tokens in (20, 33)]


@needs_preset
async def test_a_retry_takes_over_a_stalled_call_that_has_a_random_seed(tmp_path, monkeypatch):
    calls, call = [], UpstreamClient.call

    def stall():
        calls[0].is_stalled = True
        calls[0].exchange.wake()

    def stalled_call(*arguments):
        if not calls:
            asyncio.get_running_loop().call_soon(stall)
        calls.append(call(*arguments))
        return calls[-1]

    body = json.dumps({"messages": [{"role": "user", "content": "hi"}], "stream": True, "max_tokens": AGENT["max_tokens"]}).encode()
    http = HttpRequest("/v1/chat/completions", body, is_stream=True)
    request = text_request(model="m", request_id="mine", generation_id=bytes(16), attempt=1, http=http)
    async with serving(tmp_path, TEXT, PLAIN, PRESET) as running:
        monkeypatch.setattr(UpstreamClient, "call", stalled_call)
        with pytest.raises(HandedOver):
            _ = [event async for event in run_on(running.runtime, request)]
        events = [event async for event in run_on(running.runtime, replace(request, attempt=2))]
    assert (len(calls), events[-1].completion_tokens) == (1, len(TEXT) + 1)
