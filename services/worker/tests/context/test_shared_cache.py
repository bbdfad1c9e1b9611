"""Requests share the KV cache of a real llama.cpp server: none fails, and a response that is paused arrives as one."""

import asyncio
import json
import random
from dataclasses import replace

import pytest
from engine_subjects import needs_xllamacpp
from forced_pauses import pause_every
from llama_requests import (
    CHAT,
    COMPLETIONS,
    EXACT,
    NATIVE,
    ON_PRESET,
    PRESET,
    PROGRAM,
    WORDS_GRAMMAR,
    endings_of,
    events_named,
    post,
    prompt_fields,
    serving,
    text_of,
    words,
)
from one_call import Token, run_on, text_request
from recipe_makers import fitted_spec
from server_worker import worker_with
from structlog.testing import capture_logs
from tiny_gguf import TINY_KINDS

from roost.cluster.catalogue import parse_catalogue
from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import HandedOver, InvalidField, NotServedHere
from roost.cluster.prefix import hash_prompt
from roost.cluster.replica import Replica
from roost.relay.routes import HttpChunk, HttpRequest
from roost.relay.sse import split_events
from roost.worker.core.cache.residency import Residency
from roost.worker.engines.server_request import ServerRequest
from roost.worker.engines.slots import calls, saving
from roost.worker.engines.slots.leases import Slot
from roost.worker.kvcache import admission
from roost.worker.kvcache.table import SlotTable
from roost.worker.recipes import options
from roost.worker.requests.generation import CompletedEvent, Generated

pytestmark = [needs_xllamacpp, pytest.mark.slow]


async def test_an_unstreamed_response_reports_its_servers_prefill_time(tmp_path):
    async with serving(tmp_path) as running:
        [result], completed = await post(running, COMPLETIONS, prompt="ba", max_tokens=30, ignore_eos=True)
    assert completed.times.prefill_s == pytest.approx(result["timings"]["prompt_ms"] / 1000, abs=1e-6)
    assert completed.times.decode_s > 0


@pytest.fixture
def short_segments(monkeypatch):
    """Return a function that makes responses pause every 40 tokens, also those that must then be rerun."""

    def shorten():
        pause_every(monkeypatch, 40, is_forced=True)

    return shorten


REQUESTS = [
    *((path, {"stream": stream}) for path in (CHAT, COMPLETIONS, NATIVE) for stream in (False, True)),
    (CHAT, {"stream": True, "stream_options": {"include_usage": True}, "logprobs": True, "stop": ["no such text"]}),
    (CHAT, {"stream": True, "grammar": WORDS_GRAMMAR}),
    (NATIVE, {"stream": True, "grammar": WORDS_GRAMMAR}),
    (NATIVE, {"stream": True, "prompt": [300, 301, 302]}),
    (COMPLETIONS, {"n": 2}),
    (COMPLETIONS, {"stream": True, "echo": True}),
    (CHAT, {"messages": [{"role": "user", "content": "ba"}, {"role": "assistant", "content": " da de"}]}),
]


SEEDED = {"max_tokens": 100, "temperature": 1.0, "seed": 7, "ignore_eos": True}


async def generated_text(running, prompt, **fields):
    request = text_request(model="m", max_tokens=100, temperature=1.0, seed=7, **prompt, **fields)
    return [event async for event in run_on(running.runtime, request) if isinstance(event, Token)]


def joined(tokens):
    return "".join(token.text for token in tokens)


PROMPTS = [{"prompt": words(20)}, {"chat": Chat((ChatMessage("user", words(20)),))}]


async def test_a_pause_does_not_change_what_a_seed_gives(tmp_path, short_segments):
    requests = [(path, {"stream": stream}) for path in (CHAT, COMPLETIONS, NATIVE) for stream in (False, True)]
    requests.append((CHAT, {"seed": -5}))

    async def ask_all():
        answers = [await post(running, path, **{**prompt_fields(path, words(20)), **SEEDED, **fields}) for path, fields in requests]
        counted = [(text_of(results), completed.prompt_tokens, completed.completion_tokens) for results, completed in answers]
        return counted, [joined(await generated_text(running, prompt)) for prompt in PROMPTS]

    async with serving(tmp_path) as running:
        wholes = await ask_all()
        short_segments()
        with capture_logs() as logs:
            assert await ask_all() == wholes
    assert len(events_named(logs, "response_paused")) >= len(requests)


@pytest.mark.parametrize("pauses", [False, True])
async def test_a_seeded_stream_is_rerun_after_a_failover_and_continued_only_if_that_differs(tmp_path, short_segments, pauses):
    async def forwarded(path, **resumed):
        body = json.dumps({**prompt_fields(path, words(20)), **SEEDED, "stream": True}).encode()
        request = text_request(model="m", http=HttpRequest(path, body, is_stream=True, can_continue=True), **resumed)
        events = [event async for event in run_on(running.runtime, request)]
        chunks = [event for event in events if isinstance(event, HttpChunk)]
        results = [data for chunk in chunks for _, data in split_events(chunk.body) if data is not None]
        assert [chunk.status for chunk in chunks if chunk.status] == [200]
        assert events[-1].completion_tokens == 100
        return text_of(results), chunks[0].is_continuation

    async with serving(tmp_path) as running:
        wholes = {path: (await forwarded(path))[0] for path in (CHAT, COMPLETIONS)}
        if pauses:
            short_segments()
        other = Generated(text=f" {words(50, 1)}", tokens=50)
        for path, whole in wholes.items():
            sent = Generated(text="".join(f" {word}" for word in whole.split()[:50]), tokens=50)
            assert await forwarded(path, generated=sent) == (whole, False)
            rest, is_continuation = await forwarded(path, generated=other)
            assert (len(rest.split()), is_continuation) == (50, True)


@pytest.mark.e2e
@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ON_PRESET])
async def test_a_paused_response_is_the_one_that_was_not_paused(tmp_path, short_segments, kind, keys):
    async def ask(path, fields):
        return await post(running, path, **{**prompt_fields(path, words(50)), "max_tokens": 150, "temperature": 0, **fields})

    async with serving(tmp_path, kind, keys) as running:
        wholes = [await ask(*request) for request in REQUESTS]
        short_segments()
        for request, (whole, counted) in zip(REQUESTS, wholes, strict=True):
            with capture_logs() as logs:
                paused, completed = await ask(*request)
            assert events_named(logs, "response_paused"), request
            assert (text_of(paused), text_of(paused, 1)) == (text_of(whole), text_of(whole, 1)), request
            assert (endings_of(paused), len(paused)) == (endings_of(whole), len(whole)), request
            assert (completed.prompt_tokens, completed.completion_tokens) == (counted.prompt_tokens, counted.completion_tokens), request
            assert len({result.get("id") for result in paused}) == 1, request
            for name in ("prompt_tokens", "completion_tokens"):
                assert (paused[-1].get("usage") or {}).get(name) == (whole[-1].get("usage") or {}).get(name), request


@pytest.mark.parametrize("kind", ["dense", "sliding-window", "hybrid"])
async def test_a_paused_generation_over_grpc_has_the_same_tokens_and_counts(tmp_path, short_segments, kind):
    async def generate(prompt):
        events = [event async for event in run_on(running.runtime, text_request(model="m", max_tokens=150, **prompt))]
        assert [type(event) for event in events].count(CompletedEvent) == 1
        tokens = [(event.index, event.text) for event in events if isinstance(event, Token)]
        return tokens, len(events), events[-1].prompt_tokens, events[-1].completion_tokens, events[-1].reason

    prompts = [{"prompt": words(50)}, {"chat": Chat((ChatMessage("user", words(50)),))}]
    async with serving(tmp_path, kind) as running:
        await running.runtime.load("m")
        wholes = [await generate(prompt) for prompt in prompts]
        short_segments()
        assert [await generate(prompt) for prompt in prompts] == wholes


async def test_a_sampled_stream_that_cannot_be_continued_is_rerun_to_its_end(tmp_path, short_segments):
    short_segments()
    async with serving(tmp_path) as running:
        fields = {"stream": True, "grammar": WORDS_GRAMMAR, "ignore_eos": True, "temperature": 1, "max_tokens": 200}
        _, completed = await post(running, CHAT, **prompt_fields(CHAT, words(50)), **fields)
        assert completed.completion_tokens == 200


async def test_a_generation_that_has_failed_over_is_rerun_to_its_end(tmp_path, short_segments):
    async with serving(tmp_path) as running:
        request = text_request(model="m", prompt=words(50), max_tokens=150)
        whole = [event async for event in run_on(running.runtime, request) if isinstance(event, Token)]
        sent = Generated("".join(token.text for token in whole[:10]), 10)
        sent = replace(sent, fingerprint=running.runtime.host.fingerprints()["m"])
        short_segments()
        rest = [event async for event in run_on(running.runtime, replace(request, generated=sent)) if isinstance(event, Token)]
    assert [token.text for token in rest] == [token.text for token in whole[10:]]


async def test_a_sampled_stream_that_cannot_be_continued_gets_its_space_and_is_never_paused(tmp_path, monkeypatch):
    monkeypatch.setattr(options, "MAX_START_TOKENS", 4096)
    pause_every(monkeypatch, 40)
    async with serving(tmp_path, trained=16_384) as running:
        await running.runtime.load("m")
        fields = {"stream": True, "grammar": WORDS_GRAMMAR, "ignore_eos": True, "temperature": 5, "max_tokens": 1500}
        with capture_logs() as logs:
            _, completed = await post(running, NATIVE, prompt=words(3000), **fields)
    assert (completed.completion_tokens, events_named(logs, "response_paused")) == (1500, [])


@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ON_PRESET])
async def test_a_response_that_is_made_from_a_stream_is_the_servers_own(tmp_path, monkeypatch, kind, keys):
    async def ask(path, fields):
        [result], _ = await post(running, path, **{**prompt_fields(path, words(50)), "max_tokens": 60, "temperature": 0, **fields})
        timings = result.pop("timings")
        return {name: value for name, value in result.items() if name not in volatile}, timings["predicted_n"]

    volatile = ("id", "created", "id_slot", "generation_settings", "tokens_cached")
    async with serving(tmp_path, kind, keys) as running:
        text = text_of([(await ask(COMPLETIONS, {}))[0]])
        endings = [{}, {"stop": [text[90:99]]}, {"stop": [text[-6:] + "!"]}]  # the last is withheld at the limit
        requests = [(path, {"cache_prompt": False, **ending}) for path in (CHAT, COMPLETIONS) for ending in endings]
        requests += [(NATIVE, {"cache_prompt": False}), REQUESTS[-1]]
        await ask(*REQUESTS[-1])
        own = [await ask(*request) for request in requests]
        monkeypatch.setattr(admission, "SHORT_TOKENS", 0)
        await ask(*REQUESTS[-1])
        assert [await ask(*request) for request in requests] == own


async def test_a_pause_before_the_servers_first_count_logs_no_size(tmp_path, monkeypatch):
    def pause_at_once(slot, interrupt):
        watch(slot, interrupt)
        monkeypatch.setattr(Slot, "watch", watch)
        asyncio.get_running_loop().call_soon(interrupt)

    watch = Slot.watch
    monkeypatch.setattr(Slot, "watch", pause_at_once)
    pause_every(monkeypatch, 40, is_forced=True)
    async with serving(tmp_path) as running:
        with capture_logs() as logs:
            _, completed = await post(running, COMPLETIONS, prompt=words(50), max_tokens=60, temperature=0, stream=True)
    sizes = [line.get("context_tokens") for line in events_named(logs, "response_paused")]
    assert (sizes, completed.completion_tokens) == ([None, completed.prompt_tokens + 40], 60)


async def test_a_restart_that_pauses_a_prefill_counts_as_a_load(tmp_path, monkeypatch):
    def never_end_the_prefill(request, call):
        monkeypatch.setattr(ServerRequest, "attach", attach)
        attach(request, call)
        call.exchange.close()
        is_in_prefill.set()

    monkeypatch.setattr(options, "MAX_START_TOKENS", 4096)
    attach, is_in_prefill = ServerRequest.attach, asyncio.Event()
    async with serving(tmp_path, trained=16_384) as running:
        await running.runtime.load("m")
        monkeypatch.setattr(ServerRequest, "attach", never_end_the_prefill)
        paused = asyncio.create_task(post(running, COMPLETIONS, prompt=words(50), max_tokens=600, ignore_eos=True, stream=True))
        await is_in_prefill.wait()
        await post(running, COMPLETIONS, prompt=words(5000), max_tokens=2, stream=True)
        _, completed = await paused
        residency = running.runtime.core.cache.get(Replica("m"))
    assert completed.completion_tokens == 600
    assert completed.times.load_s == pytest.approx(residency.ready_at - residency.load_started_at)


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_pause_at_the_last_token_adds_none(tmp_path, monkeypatch, is_stream):
    monkeypatch.setattr(admission, "SHORT_TOKENS", 0)
    pause_every(monkeypatch, 60)
    async with serving(tmp_path) as running:
        results, completed = await post(running, COMPLETIONS, prompt="ba", max_tokens=60, temperature=0, stream=is_stream)
    assert (len(text_of(results).split()), completed.completion_tokens) == (60, 60)


async def test_a_response_that_cannot_be_streamed_is_rerun_with_a_higher_limit(tmp_path, monkeypatch):
    async with serving(tmp_path) as running:
        fields = {**prompt_fields(CHAT, words(50)), "max_tokens": 150, "temperature": 0, "logprobs": True}
        whole, _ = await post(running, CHAT, **fields)
        monkeypatch.setattr(admission, "LONG_TOKENS", 40)
        with capture_logs() as logs:
            rerun, _ = await post(running, CHAT, **fields)
    assert (text_of(rerun), rerun[0]["usage"]["completion_tokens"], len(events_named(logs, "response_paused"))) == (text_of(whole), 150, 2)


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ("hybrid", ""), ON_PRESET])
@pytest.mark.sweep(1)
async def test_a_response_that_reaches_the_end_of_the_cache_goes_on_in_a_larger_one(tmp_path, monkeypatch, kind, keys, is_stream):
    monkeypatch.setattr(options, "MAX_START_TOKENS", 4096)
    async with serving(tmp_path, kind, keys, trained=16_384) as running:
        await running.runtime.load("m")
        with capture_logs() as logs:
            results, completed = await post(running, COMPLETIONS, prompt=words(3000), max_tokens=1500, temperature=0, stream=is_stream)
    assert (len(text_of(results).split()), completed.completion_tokens, len(events_named(logs, "response_paused"))) == (1500, 1500, 1)


async def test_prompts_and_choices_that_do_not_fit_together_take_turns(tmp_path):
    path = TINY_KINDS["dense"](tmp_path / "m.gguf", only_words=True)
    entry = f'[models.m]\nsource = "path:{path}"\n{EXACT}'
    memory = fitted_spec(parse_catalogue(entry, "").get("m"), path).memory_bytes
    async with worker_with(tmp_path, entry, memory=str(memory), threads=1) as running:
        fields = {"max_tokens": 300, "temperature": 0}
        results, _ = await post(running, COMPLETIONS, prompt=[words(900, seed) for seed in range(4)], **fields)
        assert [len(text_of(results, index).split()) for index in range(4)] == [300] * 4
        with pytest.raises(NotServedHere):  # the gateway then sends each choice alone
            await post(running, COMPLETIONS, prompt=words(1500), n=4, **fields)
        with pytest.raises(InvalidField, match="fewer inputs"):
            await post(running, "/v1/embeddings", input=[words(2000, seed) for seed in range(12)])


async def test_a_request_takes_no_slot_that_the_server_has_given_to_several_choices(tmp_path):
    async with serving(tmp_path, trained=32_768) as running:
        body = json.dumps({**prompt_fields(CHAT, "ba"), "stream": True, "n": 3, "max_tokens": 5000}).encode()
        choices = run_on(running.runtime, text_request(model="m", http=HttpRequest(CHAT, body, is_stream=True)))
        while not isinstance(await anext(choices), HttpChunk):
            pass
        for seed in range(4):
            await post(running, CHAT, **prompt_fields(CHAT, words(5, seed)), max_tokens=2)
        assert "= 5000 tokens" not in " ".join(" ".join(running.runtime.host.logs.get("m").of_last_run()).replace("/", "=").split())
        await choices.aclose()


async def test_a_paused_stream_does_not_go_on_with_other_weights(tmp_path, short_segments):
    async with serving(tmp_path, trained=16_384) as running:
        short_segments()
        body = json.dumps({**prompt_fields(CHAT, "ba"), "stream": True, "max_tokens": 400}).encode()
        stream = run_on(running.runtime, text_request(model="m", http=HttpRequest(CHAT, body, is_stream=True)))
        while not isinstance(await anext(stream), HttpChunk):
            pass
        TINY_KINDS["dense"](tmp_path / "new.gguf", only_words=True, seed=2).rename(tmp_path / "m.gguf")
        running.runtime.preparation.recipes.check_files("m")
        running.runtime.core.cache.get(Replica("m")).is_growing = True  # as if another request waited for a larger cache
        with pytest.raises(HandedOver):
            async for _ in stream:
                pass


async def test_a_paused_turn_that_is_cancelled_in_the_queue_is_still_reported(tmp_path, short_segments, monkeypatch):
    def give_way(_model):
        """Act as if other requests needed the cache, and then took every slot."""
        monkeypatch.setattr(Residency, "can_run", False)
        is_queued.set()
        return True

    async def run(request):
        return [event async for event in run_on(running.runtime, request)]

    async with serving(tmp_path) as running:
        short_segments()
        core = running.runtime.core
        is_queued = asyncio.Event()
        monkeypatch.setattr(core.slots.waits, "is_awaited", give_way)
        body = json.dumps({**prompt_fields(CHAT, words(1000)), "stream": True, "max_tokens": 400, "ignore_eos": True}).encode()
        hashes = hash_prompt(body)
        task = asyncio.create_task(run(text_request(model="m", http=HttpRequest(CHAT, body, is_stream=True), hashes=hashes)))
        await is_queued.wait()
        assert core.slots.busy == 0
        task.cancel()
        await asyncio.wait({task})
        assert [held.prompt_bytes for held in core.conversations.table().values()] == [hashes.length]


async def test_a_stop_string_is_found_across_a_pause(tmp_path, short_segments):
    async with serving(tmp_path) as running:
        fields = {"prompt": words(50), "max_tokens": 150, "temperature": 0}
        text = text_of((await post(running, COMPLETIONS, **fields))[0])
        stop = text[3 * 36 : 3 * 44]
        short_segments()
        for stream in (False, True):
            results, _ = await post(running, COMPLETIONS, **fields, stop=[stop], stream=stream)
            assert (text_of(results), endings_of(results)) == (text[: text.index(stop)], ["stop"])


def random_request(rng, chats, most_choices):
    """Return a request that may take most of a context of 2,048 tokens, and how many tokens it must get."""
    path = rng.choice([CHAT, CHAT, COMPLETIONS, NATIVE])
    chat = rng.randrange(len(chats))
    if len(chats[chat]) > 3 * 1100 or rng.random() < 0.2:
        chats[chat] = ""
    chats[chat] += " " + words(rng.choice([5, 300, 500]), rng.random())
    max_tokens = rng.choice([4, 100, min(1400, 2000 - len(chats[chat]) // 3)])
    fields = {**prompt_fields(path, chats[chat].strip()), "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True}
    choices = most_choices if path != NATIVE and max_tokens == 4 and rng.random() < 0.5 else 1
    return path, {**fields, "n": choices, "stream": rng.random() < 0.5}, choices * max_tokens


@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ("sliding-window", ""), ("hybrid", ""), ON_PRESET])
@pytest.mark.sweep(1)
async def test_no_request_fails_or_is_cut_however_the_cache_is_filled(tmp_path, monkeypatch, kind, keys):
    monkeypatch.setattr(saving, "SAVE_MULTIPLE", 0.0)
    rng, chats = random.Random(kind), [""] * 5
    most_choices = 1 if kind == "sliding-window" else 2  # llama.cpp cannot reuse the window's cells while choices share them

    async def caller(requests, cancelled_share):
        for _ in range(requests):
            path, fields, expected = random_request(rng, chats, most_choices)
            request = asyncio.create_task(post(running, path, rng.choice(["", "a"]), **fields))
            if rng.random() < cancelled_share:
                await asyncio.wait({request}, timeout=rng.random() / 10)
                request.cancel()
                await asyncio.wait({request})
            else:
                assert (await request)[1].completion_tokens == expected

    async with serving(tmp_path, kind, keys, trained=2048) as running:
        await running.runtime.load("m")
        running.runtime.core.times.set_load_s("m", 1e6)  # so that waiting never earns a larger cache
        await asyncio.gather(*(caller(3, 0.0) for _ in range(6)))
        # The server goes on with a cancelled request for up to a second, so from here the cache may fill. No request may fail for it.
        await asyncio.gather(*(caller(2, 0.5) for _ in range(6)))


@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ON_PRESET])
async def test_a_request_gets_the_cache_of_two_cancelled_ones_that_the_server_ends_in_the_other_order(tmp_path, kind, keys):
    async with serving(tmp_path, kind, keys, trained=2048) as running:
        await running.runtime.load("m")
        running.runtime.core.times.set_load_s("m", 1e6)
        cancelled = []
        for max_tokens in (500, 400):  # not streamed, so the server notices late that their callers have gone
            fields = {"prompt": words(100, max_tokens), "max_tokens": max_tokens, "ignore_eos": True}
            cancelled.append(asyncio.create_task(post(running, COMPLETIONS, **fields)))
        await asyncio.sleep(0.05)
        for request in cancelled:
            request.cancel()
            await asyncio.wait({request})
        _, completed = await post(running, COMPLETIONS, prompt=words(1900), max_tokens=4, ignore_eos=True)
        assert (completed.completion_tokens, running.runtime.core.lifecycle.loads) == (4, 1)


async def error_for_prompt(running, count):
    http = HttpRequest(COMPLETIONS, json.dumps({"prompt": words(count)}).encode())
    try:
        events = [event async for event in run_on(running.runtime, text_request(model="m", http=http))]
    except InvalidField as error:
        return error.problem
    return b"".join(event.body for event in events if isinstance(event, HttpChunk)).decode()


@pytest.mark.skipif(not PROGRAM, reason="needs llama-server")
async def test_the_error_for_a_long_prompt_does_not_name_a_setting_that_the_server_has_lowered(tmp_path):
    async with serving(tmp_path, keys=f"{PRESET}\nlimits.context_tokens = 4096", trained=1024) as running:
        message = await error_for_prompt(running, 1100)
    assert ("1024" in message, "limits.context_tokens" in message) == (True, False), message


@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ON_PRESET])
@pytest.mark.parametrize("has_grown", [False, True])
async def test_the_error_for_a_long_prompt_names_the_setting_that_limits_it(tmp_path, monkeypatch, kind, keys, has_grown):
    if has_grown:
        model_options = options.ModelOptions
        monkeypatch.setattr(options, "ModelOptions", lambda sizes, context, _, on_cpu: model_options(sizes, context, 4096, on_cpu))
    path = TINY_KINDS[kind](tmp_path / "m.gguf", only_words=True, trained=8192)
    catalogue = f'[models.m]\nsource = "path:{path}"\nlimits.context_tokens = 2048\n{keys}\n'
    async with worker_with(tmp_path, catalogue, memory="2GB", threads=1) as running:
        message = await error_for_prompt(running, 2100)
        assert running.runtime.core.cache.get(Replica("m")).option.tokens == (4096 if has_grown else 2048)
    assert message.count("limits.context_tokens") == 1, message


async def test_requests_survive_a_cache_that_fills_although_they_were_admitted(tmp_path, monkeypatch):
    """Stands for a worker that sees the tokens too late."""
    fits, retried = SlotTable.fits, []
    monkeypatch.setattr(SlotTable, "fits", lambda self, cells: not events_named(retried[0], "request_retried") or fits(self, cells))
    async with serving(tmp_path, trained=2048) as running:
        await running.runtime.load("m")
        fields = [{**prompt_fields(CHAT, words(300, seed)), "max_tokens": 1200, "temperature": 0, "stream": seed > 0} for seed in range(3)]
        with capture_logs() as logs:
            retried.append(logs)
            answers = await asyncio.gather(*(post(running, CHAT, **each) for each in fields))
    assert events_named(logs, "request_retried")
    assert [len(text_of(results).split()) for results, _ in answers] == [1200] * 3


async def test_a_short_request_runs_beside_an_answer_without_a_limit(tmp_path):
    async with serving(tmp_path, trained=32_768) as running:
        body = json.dumps({**prompt_fields(CHAT, "ba"), "stream": True}).encode()
        endless = run_on(running.runtime, text_request(model="m", http=HttpRequest(CHAT, body, is_stream=True)))
        while not isinstance(await anext(endless), HttpChunk):
            pass
        _, completed = await post(running, CHAT, **prompt_fields(CHAT, "da"), max_tokens=32_000, stop=["a", "e", "i", "o", "u"])
        assert (completed.completion_tokens > 0, running.runtime.core.slots.busy, running.runtime.core.lifecycle.loads) == (True, 1, 1)
        await endless.aclose()


@pytest.mark.parametrize(("max_tokens", "is_erased"), [(8, False), (200, True)])
async def test_an_idle_conversation_is_saved_and_erased_only_for_an_answer_that_it_would_slow(tmp_path, monkeypatch, max_tokens, is_erased):
    monkeypatch.setattr(saving, "SAVE_MULTIPLE", 0.0)
    erased, erase = [], calls.SlotCalls.erase
    monkeypatch.setattr(calls.SlotCalls, "erase", lambda self, number: erased.append(number) or erase(self, number))
    async with serving(tmp_path, trained=16_384) as running:
        long = {**prompt_fields(CHAT, words(3000)), "max_tokens": 2}
        await post(running, CHAT, **long)
        await post(running, CHAT, **prompt_fields(CHAT, "da"), max_tokens=max_tokens)
        assert erased == ([3] if is_erased else [])
        assert (await post(running, CHAT, **long))[1].cached_tokens > 2900
