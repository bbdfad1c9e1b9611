"""The kinds of caller. Each sends requests until its round ends, and the run notes them all."""

import asyncio
import json
import time

from scripted_gguf import WRITE_TOOL

from mixed_use.apis import CHAT_APIS, Request, text_in
from mixed_use.models import EMBEDDER, FILES, WORDS, WRITER

TOOLS = [{"type": "function", "function": {"name": "look", "description": "", "parameters": {"type": "object", "properties": {}}}}]
MAX_PROMPT_WORDS = 9000  # more than twice a first KV cache
WRITER_APIS = tuple(each for each in CHAT_APIS if each != "grpc")
WORDS_GRAMMAR = 'root ::= (" " [b-d] [aeiou])+'


def text(rng, words):
    return " ".join(rng.choices(WORDS, k=words))


def any_model(rng):
    return rng.choice(sorted(FILES))


async def agent(run, rng):
    """Loop over tool calls, with a prompt that grows, and now and then a side request or a rewind."""
    api = rng.choice(WRITER_APIS)
    model = rng.choice([name for name in sorted(FILES) if name != "hybrid"])
    messages = [{"role": "system", "content": run.shared_system}, {"role": "user", "content": text(rng, 20)}]
    while run.is_busy and sum(len((each["content"] or "").split()) for each in messages) < MAX_PROMPT_WORDS:
        step = run.ask(api, model, "team", max_tokens=rng.choice([8, 40]), messages=list(messages), tools=TOOLS, is_stream=True)
        title = [{"role": "user", "content": text(rng, 10)}]
        side = [run.ask(api, model, "team", max_tokens=5, messages=title)] if rng.random() < 0.3 else []
        await asyncio.gather(step, *side)
        if len(messages) > 4 and rng.random() < 0.15:
            del messages[-4:]
        call = {"id": f"call{len(messages):05}", "type": "function", "function": {"name": "look", "arguments": "{}"}}
        messages.append({"role": "assistant", "content": None, "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": call["id"], "content": text(rng, rng.choice([30, 300, 1500]))})
        await asyncio.sleep(rng.uniform(0.0, 0.3))


async def write_file(run, api, prompt, **fields):
    """Ask as coding agents do: with tools, a limit that they never reach, and the model's own sampling."""
    messages = [{"role": "user", "content": prompt}]
    return await run.ask(api, WRITER, "team", messages=messages, tools=[WRITE_TOOL], max_tokens=32_000, is_sampled=True, **fields)


async def coding_agent(run, rng):
    """Have files written by long tool calls, two of which do not fit the first KV cache together."""
    while run.is_busy:
        calls = [write_file(run, rng.choice(WRITER_APIS), text(rng, rng.choice([5, 400])), is_stream=rng.random() < 0.8) for _ in range(2)]
        await asyncio.gather(*calls)
        await asyncio.sleep(rng.uniform(0.0, 2.0))


async def constrained(run, rng):
    """Sample streams under a grammar, which no server can continue."""
    while run.is_busy:
        messages = [{"role": "user", "content": text(rng, rng.choice([10, 2500]))}]
        extra = {"grammar": WORDS_GRAMMAR, "ignore_eos": True}
        await run.ask("chat", "dense", "solo", messages=messages, max_tokens=900, is_stream=True, is_sampled=True, extra=extra)
        await asyncio.sleep(rng.uniform(0.5, 2.0))


async def chat(run, rng, **fields):
    """Keep a conversation, whose turns may use different APIs and keys."""
    model = any_model(rng)
    messages = []
    while run.is_busy and len(messages) < 12:
        messages.append({"role": "user", "content": text(rng, rng.choice([5, 100, 600]))})
        key = rng.choice(["team", "solo", "scoped", "quota", run.revocable_key])
        options = {"max_tokens": rng.choice([1, 20, 100, 600]), "is_stream": rng.random() < 0.7, **fields}
        request = await run.ask(rng.choice(CHAT_APIS), model, key, messages=list(messages), **options)
        messages.append({"role": "assistant", "content": request.text.strip() or "ba"})
        await asyncio.sleep(rng.uniform(0.1, 0.8))


async def background_chat(run, rng):
    await chat(run, rng, is_background=True)


async def long_answer(run, rng):
    """Ask for an answer that outgrows the first KV cache."""
    prompt = text(rng, rng.randrange(3000, 3900))
    await run.ask("completion", any_model(rng), "solo", prompt=prompt, max_tokens=1200, is_stream=rng.random() < 0.7)


async def impatient(run, rng):
    """Cancel streams, and set deadlines that may be too short."""
    while run.is_busy:
        limit = {"cancels_after": rng.choice([1, 30]), "is_stream": True}
        if rng.random() < 0.5:
            limit = {"timeout_s": rng.choice([0.05, 0.3, 1.0]), "is_stream": rng.random() < 0.5}
        messages = [{"role": "user", "content": text(rng, rng.choice([10, 2000]))}]
        await run.ask(rng.choice(CHAT_APIS), any_model(rng), "team", messages=messages, max_tokens=400, **limit)
        await asyncio.sleep(rng.uniform(0.2, 1.0))


async def indexer(run, rng):
    while run.is_busy:
        await run.ask("embedding", EMBEDDER, "solo", prompt=text(rng, rng.choice([3, 20])), is_background=rng.random() < 0.3)
        await asyncio.sleep(rng.uniform(0.2, 1.0))


async def batch(run, rng):
    """Run `roost batch`, and again if it stops early. Every line must end once."""
    name = run.next_id()
    requests = {}
    lines = []
    for number in range(10):
        messages = [{"role": "user", "content": text(rng, 50)}]
        model = rng.choice(["dense", "hybrid", "group"])
        request = requests[str(number)] = Request(f"{name}-line-{number}", "batch", model, "batch", 50, messages, is_background=True)
        body = {"model": model, "messages": messages, "max_tokens": request.max_tokens, "temperature": 0}
        lines.append(json.dumps({"custom_id": str(number), "url": "/v1/chat/completions", "body": body}))
    deployment = run.deployment
    source = deployment.folder / f"{name}.jsonl"
    output = deployment.folder / f"{name}-out.jsonl"
    source.write_text("\n".join(lines))
    command = deployment.command("batch", source, "-o", output, "--url", deployment.url, "--key", run.secrets["batch"])
    began_at = time.monotonic()
    while True:
        tried_at = time.monotonic()
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT)
        printed, _ = await process.communicate()
        rows = [json.loads(line) for line in output.read_text().splitlines()] if output.exists() else []
        if len(rows) >= len(lines):
            break
        assert run.history.has_outage(tried_at, time.monotonic()), f"{name} stopped early: {printed.decode()}"
    assert sorted(row["custom_id"] for row in rows) == sorted(requests)
    for row in rows:
        request = requests[row["custom_id"]]
        request.sent_at = began_at
        request.ended_at = time.monotonic()
        if row["error"]:
            request.error = row["error"]["code"]
            request.message = row["error"]["message"]
        else:
            request.text = text_in(row["response"]["body"])
        run.history.requests.append(request)


CLIENTS = (agent, agent, coding_agent, constrained, chat, chat, chat, background_chat, long_answer, impatient, indexer, batch)
