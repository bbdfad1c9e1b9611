"""What callers and faults do to the models of a run. Each episode begins with whatever the earlier ones have left."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

from virtual_cluster.loop import clock

from neighbours import rules
from neighbours.models import CHAT, KINDS, TRANSCRIBE, Model
from neighbours.server import FAULTS, TOKEN_S, WAKE_FAULTS

SOON_S = 20.0  # for a start to begin, once nothing is in its way
LONG_COUNT = 6  # tokens of a busy caller's answers
PASTED = (("--port", "8000"), ("--host", "0.0.0.0", "--port=8000"), ("--served-model-name", "mine"), ("--api-key", "secret"))


def serving(world):
    return [model for model in world.models.values() if any(server.is_serving for server in model.running)]


def unloaded(world):
    return [model for model in world.models.values() if not model.running]


async def settle(world):
    await world.until(lambda: all(server.is_ready for server in world.servers if not server.ended.done()), 4 * world.start_s)


@asynccontextmanager
async def busy(world, models, *, keys=("bob",), pause_s=4.0):
    """Give each of these models a caller for each key, who sends one request after another."""

    async def call(model, key):
        while not has_ended.is_set():
            await world.ask(model, key=key, count=LONG_COUNT)
            await asyncio.sleep(pause_s if model.kind.route == CHAT else 8.0)

    has_ended = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        for model in models:
            for key in keys:
                tasks.create_task(call(model, key))
        await asyncio.sleep(2)
        world.in_use = set(models)
        yield
        world.in_use = set()
        has_ended.set()


async def visit(world, models):
    """Ask each model in turn, and return the servers that have started meanwhile."""
    began_at, world.has_one_caller = clock.now, True
    for model in models:
        before = len(model.running)
        await world.ask(model)
        awake = [server for server in model.running if not (server.is_asleep or server.is_stopping)]
        world.check(len(awake) <= max(1, before), rules.ONE_CALLER, f"{model.name} has {len(awake)} replicas")
    world.has_one_caller = False
    return world.starts_since(began_at)


def all_fit(world, models):
    """Return whether each model finds a card, wherever the others are."""

    def taken_bytes(model):
        """A server that can sleep keeps its size. That costs the others starts only if the disk has no space for their weights."""
        kept = [server.given_bytes for server in model.running if server.can_sleep and world.disk != "ample"]
        return max([*kept, *(model.generous_bytes(card) for card in world.cards)])

    def finds_card(model):
        others_bytes = sum(taken_bytes(other) for other in models if other is not model)
        spare = [card.usable - rules.RESERVE_BYTES - model.generous_bytes(card) for card in world.cards if model.fits(card)]
        return others_bytes < sum(max(0, each) for each in spare)

    return all(map(finds_card, models))


async def rounds(world):
    """One caller goes round the models. If they all fit, the starts end."""
    models = list(world.models.values())
    world.rng.shuffle(models)
    await visit(world, models)
    if all_fit(world, models):
        await visit(world, models)
        starts = await visit(world, models)
        world.check(not starts, rules.RESTS, f"all models fit, and a third round starts {', '.join(map(str, starts))}")
    elif len(models) <= 3:
        await visit(world, models)


async def documents(world):
    """Each loaded model gets a prompt that its cache holds, and takes its activations."""
    for model in serving(world):
        if model.kind.route != TRANSCRIBE:
            await world.ask(model, 9000)


def check_victims(world, grown, in_use, tokens):
    """Too many models in use were evicted for a prompt if even the largest of them could have stayed."""
    card, then = grown.cards[0], grown.started_at
    victims = [server for server in in_use if card in server.cards and server.ended_at <= then]
    stayed = [server for server in world.servers if card in server.cards and server.started_at < then < server.ended_at]
    if victims and len(grown.cards) == 1 and grown.model.fits(card, tokens):
        kept_bytes = sum(server.given_bytes for server in stayed) + max(server.given_bytes for server in victims)
        is_needed = 1.02 * kept_bytes + grown.model.generous_bytes(card, tokens) + rules.RESERVE_BYTES > card.usable
        world.check(is_needed, rules.NO_WISH, f"{tokens} tokens to {grown.model.name} have evicted {', '.join(map(str, victims))}")


async def long_prompt(world):
    """One model gets a prompt that needs a larger cache, while the others are in use."""
    cases = [
        (model, tokens)
        for model in serving(world)
        for tokens in (38_000, 60_000, 100_000, 120_000)
        if model.kind.route == CHAT and tokens < model.kind.context and any(model.fits(card, tokens) for card in world.cards)
        if not (model.size_bytes or model.fraction) or holds_where_it_runs(world, model, tokens)
    ]
    if cases:
        model, tokens = world.rng.choice(cases)
        async with busy(world, [other for other in serving(world) if other is not model][:4]):
            in_use = [server for other in world.in_use for server in other.running if server.is_serving]
            call = await world.ask(model, tokens)
        if grown := [server for server in model.servers if server.started_at > call.began_at]:
            check_victims(world, grown[0], in_use, tokens)
        await documents(world)


async def overlong_prompt(world):
    if models := [model for model in serving(world) if model.kind.route == CHAT]:
        model = world.rng.choice(models)
        holders = [server.worker for server in model.running]  # on another worker, only a server can count the prompt
        call = await world.ask(model, 2 * model.kind.context, must_answer=False)
        world.check(call.error == "context_length_exceeded", rules.ANSWERED, call)
        starts = [str(server) for server in world.starts_since(call.began_at) if server.model is model and server.worker in holders]
        world.check(not starts, rules.NO_WISH, f"a prompt beyond the context has started {starts}")


async def overlong_prompt_before_load(world):
    model = await newcomer(world)
    if model.kind.route == CHAT:
        # A scheduler displaces a spare replica by a command, without the prompt, unless it knows the context.
        has_spare = any(len(each.running) > 1 for each in world.models.values())
        may_start = has_spare and not any(each.context_tokens for each in listed(world, model))
        call = await world.ask(model, model.kind.context + 100, must_answer=False)
        world.check(call.error == "context_length_exceeded", rules.ANSWERED, call)
        starts = [str(server) for server in model.servers if server.started_at > call.began_at]
        world.check(may_start or not starts, rules.NO_WISH, f"a prompt beyond the context has started {starts}")


def holds_where_it_runs(world, model, tokens):
    """A response's limit is no reason to leave a worker, so the response ends at the longest context there.

    A server with a stated size or fraction never starts again for a longer context, so only its own card counts.
    """

    def cards_for(server):
        if model.size_bytes or model.fraction:
            return server.cards[:1]
        return [card for card in world.cards if card.worker == server.cards[0].worker]

    return all(any(model.fits(card, tokens) for card in cards_for(server)) for server in model.running)


async def long_response(world):
    """A model gets a generous output limit beside models in use: first for a short response, and then for one beyond its cache."""
    cases = [
        (model, length)
        for model in serving(world)
        for length in (36_000, 50_000, 90_000)
        if model.kind.route == CHAT and length < model.kind.context and holds_where_it_runs(world, model, length + 3000)
    ]
    if not cases:
        return
    beyond_cache = [(model, length) for model, length in cases if all(server.context_tokens < length for server in model.running)]
    model, length = world.rng.choice(beyond_cache or cases)
    limit = world.rng.choice((None, length + 1000, model.kind.context))
    fields = {
        "stream_options": {"include_usage": True},
        "temperature": world.rng.choice((0, 1)),
        **({"max_tokens": limit} if limit else {}),
    }
    if world.rng.random() < 0.5:
        fields["response_format"] = {"type": "text"}  # such a stream cannot be continued
    async with busy(world, [other for other in serving(world) if other is not model][:4]):
        world.check(not (await world.ask_for_length(model, 10, **fields)).error, rules.ANSWERED, "a short response has failed")
        call = await world.ask_for_length(model, length, **fields)
        if call.error == "generation_interrupted" and "response_format" in fields and fields["temperature"]:
            call = await world.ask_for_length(model, length, **fields)
    world.check(not call.error, rules.ANSWERED, call)


async def add_model(world, kind=KINDS["0.6b"], **fields):
    """Add a model to the catalogue's file."""
    name = f"new-{len(world.models)}"
    world.models[name] = model = Model(name, kind, world.rng.choice(("vllm", "vllm", "sglang")), **fields)
    world.note(f"{model} is added")
    world.cluster.write_catalogue(world.models.values())
    await asyncio.sleep(SOON_S / 2)
    return model


async def newcomer(world):
    return world.rng.choice(unloaded(world)) if unloaded(world) else await add_model(world)


def listed(world, model):
    cores = [service.running.runtime.core for service in world.cluster.workers if service.running]
    return [each for core in cores for each in core.catalogue_models() if each.name == model.name]


def listed_bytes(world, model):
    return [each.size_bytes for each in listed(world, model)]


async def failed_start(world):
    """A start fails for a reason other than memory, beside models in use. Later it works."""
    model = await newcomer(world)
    model.fault = world.rng.choice([fault for fault, message in FAULTS.items() if message])
    before = listed_bytes(world, model)
    async with busy(world, serving(world)[:4]):
        await world.ask(model, must_answer=False)
    after = listed_bytes(world, model)
    if len(set(before)) <= 1:  # otherwise one worker has yet to learn of the other's spare cards, and then takes whole ones too
        world.check(sum(after) <= 1.05 * sum(before), rules.RECOVERS, f"{model.name} has grown from {before} to {after} bytes")
    model.fault = ""
    for _ in range(5):  # its backoff may last
        await asyncio.sleep(SOON_S)
        if not (await world.ask(model, must_answer=False)).error:
            return
    await world.ask(model)


async def hung_start(world):
    """A start never ends, and another model is asked for."""
    model = await newcomer(world)
    model.fault = "hang"
    stuck = asyncio.create_task(world.ask(model, must_answer=False))
    await world.until(lambda: model.running, 2 * SOON_S)
    others = [other for other in unloaded(world) if other is not model]
    other = world.rng.choice(others) if others else await add_model(world)
    call = await world.ask(other, key="bob", must_answer=False)
    world.check(not call.error, rules.NOT_BLOCKED, f"beside the hung start of {model.name}, {other.name} gets {call}")
    for state in world.cluster.states():
        if (status := state.models.get(model.name)) and status.phase.name == "LOADING":
            world.check(status.ready_in_s > 0, rules.RECOVERS, f"the hung start of {model.name} is expected at once")
    stuck.cancel()
    model.fault = ""
    for server in [server for server in model.running if not server.is_ready]:
        server.fail("RuntimeError: Engine core initialization failed")
    await asyncio.sleep(3 * SOON_S)  # its backoff


async def pasted_flags(world):
    """An entry repeats a flag that Roost sets itself. Roost follows it, or refuses the entry."""
    model = await add_model(world, pasted=world.rng.choice(PASTED))
    call = await world.ask(model, must_answer=False)
    world.check(not (call.error and model.servers), rules.ANSWERED, f"{model} was started, and gets {call}")
    if call.error:
        del world.models[model.name]
        world.cluster.write_catalogue(world.models.values())
        await asyncio.sleep(SOON_S / 2)


async def background(world):
    """Background work for a model that has room, beside models in use."""
    model = await newcomer(world)
    if model.kind.route == CHAT and any(world.has_room(model, card) for card in world.cards):
        async with busy(world, serving(world)[:2]):
            call = await world.ask(model, service_tier="flex")
        waited_s = call.ended_at - call.began_at
        world.check(waited_s < 2 * world.start_s + SOON_S, rules.NO_IDLE_WAIT, f"{model.name} has room, and has waited {waited_s:.0f} s")


async def rush(world):
    """Two tenants overload a model, which gets replicas. Then a third asks for another model, or one replica freezes."""
    chats = [model for model in world.models.values() if model.kind.route == CHAT and sum(map(model.fits, world.cards)) > 1]
    if not chats:
        return
    model = max(chats, key=lambda each: each.kind.weights_bytes)
    await world.ask(model)
    for service in world.cluster.workers:  # replicas are slow to displace other models, and quick to take free cards
        for other in serving(world):
            if other is not model and any(server.worker is service.process for server in other.running):
                await service.running.runtime.unload(other.name)
    wanted = min(4, sum(map(model.fits, world.cards)))
    async with busy(world, [model], keys=("ada", "bob") * (wanted + 1), pause_s=0.0):
        await world.until(lambda: sum(server.is_serving for server in model.running) >= wanted, 3 * world.start_s + 2 * SOON_S)
        await settle(world)
        if sum(server.is_serving for server in model.running) > 1:
            await world.rng.choice((frozen_replica, quiet_tenant))(world, model)


async def quiet_tenant(world, crowded):
    if not unloaded(world):
        await add_model(world, crowded.kind)
    spare_cards = [card for card in world.cards if {server.model for server in world.on(card)} == {crowded}]
    models = [
        model
        for model in unloaded(world)
        if any(model.fits(card) and model.kind.weights_bytes < 0.75 * card.usable for card in spare_cards)
    ]
    if models and len(spare_cards) > 1:
        model = max(models, key=lambda each: each.kind.weights_bytes)
        in_use_s = max(30, 5 * (world.start_s + 1))  # spares may stay while more models are in use than fit
        recent = [each for each in unloaded(world) if any(server.ended_at > clock.now - in_use_s for server in each.servers)]
        do_all_fit = all(any(world.has_room(each, card) for card in world.cards) for each in recent if each is not model)
        call = await world.ask(model, key="cy")
        starts = [server.started_at for server in model.servers if server.started_at > call.began_at]
        waited_s = min(starts, default=clock.now) - call.began_at
        detail = f"{model.name} has waited {waited_s:.0f} s for its start, beside the replicas of {crowded.name}"
        world.check(waited_s < 2 * LONG_COUNT * TOKEN_S + SOON_S + (0 if do_all_fit else in_use_s), rules.FIRST_REPLICA, detail)


async def frozen_replica(world, model):
    server = world.rng.choice([server for server in model.running if server.is_serving])
    server.freeze = world.rng.choice(("process", "engine"))
    world.note(f"{server} freezes: {server.freeze}")
    world.check(await world.until(server.ended.done, 240), rules.OBSERVED, f"{server} is frozen, and is never stopped")


async def another_machine(world):
    """A second worker joins. The same round of requests then needs no more starts than before, besides those on the new machine."""
    models = list(world.models.values())[:4]
    await visit(world, models)
    before = await visit(world, models)
    await world.cluster.join(world)
    await visit(world, models)
    after = [server for server in await visit(world, models) if server.worker is world.cluster.workers[0].process]
    world.check(len(after) <= len(before), rules.MORE_HELPS, f"a round took {len(before)} starts, and now takes {len(after)}")


async def broken_sleeper(world):
    """A sleeper is killed, or its wake hangs, fails or is wrong. Its next request is still answered, and correctly."""
    sleepers = [server for server in world.servers if server.is_asleep and not (server.is_stopping or server.ended.done())]
    if not sleepers:
        return
    server = world.rng.choice(sleepers)
    can_be_probed = not server.wakes and server.model.kind.route == CHAT  # later wakes rely on the plug-in's checksums
    fault = world.rng.choice(["killed", *(each for each in WAKE_FAULTS if can_be_probed or each != "wrong")])
    world.note(f"{server} meets a fault: {fault}")
    server.model.has_failed_to_wake = True
    server.wake_fault = fault
    if fault == "killed":
        server.kill()
    await world.ask(server.model)


async def rest(world):
    """Without callers, the starts end, and each worker reports the servers that it has."""
    await settle(world)
    await asyncio.sleep(SOON_S)
    await settle(world)
    began_at = clock.now
    await asyncio.sleep(SOON_S)
    starts = world.starts_since(began_at)
    world.check(not starts, rules.RESTS, f"without callers, it starts {', '.join(map(str, starts))}")
    for state in world.cluster.states():
        statuses = [replica for status in state.models.values() for replica in status.replicas or [status]]
        reported = Counter(status.name for status in statuses if status.phase.name == "READY")
        seen = Counter(server.model.name for server in world.servers if server.is_serving and server.worker.name == state.node_id)
        world.check(reported == seen, rules.OBSERVED, f"{state.node_id} reports {reported}, and runs {seen}")


DRAWN = (documents, long_prompt, long_prompt, overlong_prompt, failed_start, hung_start, pasted_flags, background, rush, rush, rounds)
OF_SLEEP = ([], [broken_sleeper], [broken_sleeper, rounds])
OF_LENGTHS = ([], [long_response], [overlong_prompt_before_load, long_response])
