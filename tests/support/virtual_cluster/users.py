"""The applications. A disturbance may fail their requests, but never gives them a wrong answer."""

import math

from virtual_cluster.llama import answer_to
from virtual_cluster.loop import clock

INSTRUCTIONS = {"role": "system", "content": "Be brief. " * 200}  # the same for all tenants


def chat_body(model, messages, max_tokens=4, **more):
    return {"model": model, "messages": messages, "max_tokens": max_tokens, **more}


def check_answer(world, call, question, count):
    world.check(call.text == answer_to(question, count), "an answer is whole", f"{call}: {call.text!r}")


async def chat(world, key, model):
    """Hold conversations about long documents, by turns over each way in."""
    rng = world.rng
    while await world.pause(10 * world.pace):
        messages = [INSTRUCTIONS, {"role": "user", "content": rng.randbytes(rng.randrange(1000, 3000)).hex()}]
        first = last = None
        for turn in range(rng.randrange(2, 8)):
            count = rng.choice((3, 10, 60))
            call = await _take_turn(world, key, model, messages, count)
            if not world.check_served(call):
                break
            check_answer(world, call, messages[-1]["content"], count)
            if last is not None and world.is_calm(last.began_at):
                is_found = call.tokens[1] >= 0.9 * first.tokens[0]  # a turn may go to a worker that has only an earlier one
                world.check(is_found, "a held conversation is found", f"{call}, {call.tokens} on {call.worker} after {last.worker}")
            messages = [*messages, {"role": "assistant", "content": call.text}, {"role": "user", "content": f"And {turn}?"}]
            first, last = first or call, call
            if not await world.pause(rng.choice((0.1, 2, 8 * world.pace))):
                return


async def _take_turn(world, key, model, messages, count):
    way = world.rng.choice(("stream", "stream", "whole", "grpc"))
    if way == "grpc":
        return await world.stream_over_grpc(key, model, messages, count)
    if way == "whole":
        return await world.send(key, "POST", "chat/completions", chat_body(model, messages, count))
    body = chat_body(model, messages, count, stream=True, stream_options={"include_usage": True})
    return await world.stream(key, body, leaves_after=8 if world.rng.random() < 0.1 else math.inf)


async def use_stored_responses(world, key, other_key):
    """Go on from stored responses at any gateway. One chat names its first answer's item for as long as the run lasts."""
    rng, first, last = world.rng, None, None
    while await world.pause(min(4 * world.pace, 300)):
        question = f"Question {rng.random()}"
        body = {"model": "short", "input": [{"role": "user", "content": question}], "max_output_tokens": 16}
        earlier = rng.choice((first, last))
        if earlier is first is not None:
            body["input"][:0] = [{"role": "user", "content": "Hi"}, {"type": "item_reference", "id": first.body["output"][0]["id"]}]
        elif earlier is not None and earlier.tokens[0] < 200:
            body["previous_response_id"] = earlier.body["id"]
        call = await world.send(key, "POST", "responses", body)
        if call.error and earlier is not None and _may_be_lost(world, earlier):
            first = last = None
        elif call.error not in ("", "transport") and "not found" in call.message.lower():
            world.check(False, "a stored response is found", call)
            first = last = None
        elif world.check_served(call):
            check_answer(world, call, question, 16)
            if last is not first:
                await _delete(world, key, other_key, last)
            first, last = first or call, call


def _may_be_lost(world, stored):
    """A gateway that is killed loses its responses, and so does one that stops while it cannot reach the others."""
    gateways = world.cluster.gateways
    if any(at > stored.began_at for each in gateways for at in each.killed_at):
        return True
    return any(each.changed_at > stored.began_at for each in gateways) and not world.is_calm(stored.began_at, with_planned=True)


async def _delete(world, key, other_key, stored):
    path = f"responses/{stored.body['id']}"
    foreign = await world.send(other_key, world.rng.choice(("GET", "DELETE")), path)
    world.check(foreign.error, "tenants stay apart", f"{foreign} has reached {stored}")
    deleted = await world.send(key, "DELETE", path)
    world.check("not found" not in deleted.message.lower() or _may_be_lost(world, stored), "a stored response is found", deleted)
    if not deleted.error and clock.now < world.ends_at:
        again = await world.send(key, "GET", path)
        world.check(again.error, "a deleted response is gone", again)
