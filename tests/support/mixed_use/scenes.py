"""Short stretches with one caller and no event, before the rounds. Only then is it known exactly what the engines should compute."""

import asyncio

from mixed_use.clients import WRITER_APIS, text, write_file
from mixed_use.models import FILE_WORDS, WRITER_TOKENS

SLACK_TOKENS = 300  # a worker does not trouble to reuse less
SLOW_BATCH_S = 0.02


async def lone_tool_call(run, rng):
    """A long tool call arrives while it is generated, and is generated once."""
    meter = run.deployment.meter
    api = rng.choice([each for each in WRITER_APIS if each != "ollama"])  # its format has only whole calls
    began_tokens = meter.tokens
    meter.set_pace(SLOW_BATCH_S)
    writing = asyncio.create_task(write_file(run, api, "write", is_stream=True))
    await asyncio.sleep(0)
    request = run.history.requests[-1]
    while not (request.arguments or writing.done() or meter.tokens - began_tokens > len(FILE_WORDS) / 2):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    has_streamed = bool(request.arguments)
    meter.set_pace(0)
    await writing
    if not has_streamed:
        yield f"{request}: half of the tool call was generated before any of it arrived"
    if (computed := meter.tokens - began_tokens) > WRITER_TOKENS + SLACK_TOKENS:
        yield f"{request}: {computed} tokens were computed for {WRITER_TOKENS}"


async def agents_task(run, rng):
    """An agent's steps compute only their new tokens and load nothing, and another tenant reuses none of them."""
    meter = run.deployment.meter
    messages = [{"role": "user", "content": text(rng, 1500)}]
    await run.ask("chat", "dense", "team", max_tokens=8, messages=list(messages))
    loads = run.loads()
    for _ in range(3):
        messages += [{"role": "assistant", "content": "ba"}, {"role": "user", "content": text(rng, 20)}]
        began_tokens = meter.tokens
        request = await run.ask("chat", "dense", "team", max_tokens=8, messages=list(messages), is_stream=True)
        if run.deployment.has_one_worker and (computed := meter.tokens - began_tokens) > SLACK_TOKENS:
            yield f"{request}: {computed} tokens were computed for a turn of 20"
    if run.deployment.has_one_worker and run.loads() > loads + 1:  # an idle model may return to its GPU meanwhile
        yield f"3 steps of an agent caused {run.loads() - loads} loads"
    began_tokens = meter.tokens
    request = await run.ask("chat", "dense", "solo", max_tokens=8, messages=list(messages))
    if meter.tokens - began_tokens < 1500:
        yield f"{request}: it has reused another tenant's tokens"


async def chat_beside_a_sweep(run, rng):
    """More background prompts than the slots and the store hold leave a chat's conversation alone."""
    if not run.deployment.has_one_worker:  # a scheduler may prefer another worker to a saved conversation
        return
    meter = run.deployment.meter
    messages = [{"role": "user", "content": text(rng, 2000)}]
    await run.ask("chat", "dense", "solo", max_tokens=1, messages=list(messages))
    for _ in range(4):
        lines = [[{"role": "user", "content": text(rng, 800)}] for _ in range(4)]
        await asyncio.gather(*(run.ask("chat", "dense", "batch", max_tokens=1, messages=line, is_background=True) for line in lines))
    messages += [{"role": "assistant", "content": "ba"}, {"role": "user", "content": text(rng, 5)}]
    began_tokens = meter.tokens
    request = await run.ask("chat", "dense", "solo", max_tokens=1, messages=messages)
    if (computed := meter.tokens - began_tokens) > SLACK_TOKENS:
        yield f"{request}: {computed} tokens were computed after a batch, for a turn of 5"


SCENES = (lone_tool_call, agents_task, chat_beside_a_sweep)
