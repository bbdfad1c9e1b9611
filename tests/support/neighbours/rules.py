"""What the callers and the servers of one run have seen, and the rules that hold at every moment. `episodes` checks the others.

A rule is judged by the true sizes, with room for a generous estimate. Where several waiting models could explain an eviction, it passes.
"""

import asyncio
import json
from typing import NamedTuple

from virtual_cluster.llama import answer_to
from virtual_cluster.loop import clock
from virtual_cluster.world import World

from neighbours.cards import GB
from neighbours.models import CHAT, DENSE_FACTOR, EMBED, RERANK, TRANSCRIBE, Model
from roost.cluster.models.auto_size import RESPONSE_TOKENS

ANSWERED = "1. a request that a worker can answer is answered"
NO_IDLE_WAIT = "2. no request waits beside idle hardware"
ONE_CALLER = "3. one caller adds no replica, and evicts only what its model needs"
RESTS = "3. a cluster comes to rest"
NOT_BLOCKED = "4. a stuck or bulky job stops nobody else"
MORE_HELPS = "5. another machine makes nothing worse"
RECOVERS = "6. an estimate recovers, and what is overdue is expected later"
OBSERVED = "7. a worker reports and acts on what it has observed"
KEEPS_MEMORY = "8. a server keeps the memory that it was given"
NO_WISH = "8. a model in use is evicted only for what a request needs"
FIRST_REPLICA = "8. a first replica comes before a spare one"
SLEEPS = "9. a server sleeps if it can, and a wake changes no answer"

RESERVE_BYTES = 1.5 * GB  # of a card, for the worker's margin and its rounding
SLEEPER_BYTES = 2.75 * GB  # that a worker may reserve of each card for a sleeping server
TRIAL_S = 1.5  # at least, between the single requests with which each scheduler tries a silent worker again
TOGETHER_S = 15.0  # servers that end within this time may have been evicted for one load


class Ask(NamedTuple):
    model: Model
    tokens: int


class Neighbourhood(World):
    """`cards` are those of the running workers. `in_use` has the models whose callers never pause for long."""

    def __init__(self, rng, loop, cluster, models):
        super().__init__(rng, cluster, 0.0)
        self.loop = loop
        self.models = {model.name: model for model in models}
        self.cards = []
        self.start_s = rng.choice((6.0, 6.0, 12.0, 40.0))
        self.measures_cache = rng.random() < 0.7  # as vLLM 0.36 does, and 0.32 does not
        self.parking, self.disk = "none", "ample"
        self.episode = ""
        self.in_use = set()
        self.open = []
        self.has_one_caller = False

    def note(self, what):
        self.events.append(f"{clock.now:.3f} {what}")

    def check(self, holds, rule, detail):
        """End the run at its first violation. What follows one proves little, and may take long."""
        super().check(holds, rule, f"in {self.episode}, {detail}")
        if not holds:
            self.loop.stop()

    @property
    def servers(self):
        return [server for model in self.models.values() for server in model.servers]

    def starts_since(self, then):
        return [server for server in self.servers if server.started_at > then]

    # --- room ---

    def on(self, card):
        return [server for server in self.servers if card in server.cards and server.ended_at > clock.now - TOGETHER_S]

    def has_room(self, model, card, tokens=0):
        """Return whether a model could start on a card, beside the other models that are there or have only just left."""
        others = [server for server in self.on(card) if server.model is not model]
        if not model.fits(card, max(tokens, 12_000)) or not all(server.is_ready for server in others):
            return False
        claimed_bytes = sum(max(server.given_bytes, SLEEPER_BYTES) for server in others)
        is_ample = 1.02 * claimed_bytes + model.generous_bytes(card, tokens) + RESERVE_BYTES <= card.usable
        return is_ample and not any(server.model.size_bytes and server.model.size_bytes > server.given_bytes + GB for server in others)

    def waiting(self):
        """Return the longest open request of each model that has no server for it."""
        longest = {ask.model: ask for ask in sorted(self.open, key=lambda ask: ask.tokens)}
        return [ask for ask in longest.values() if not any(_holds(server, ask) for server in ask.model.running)]

    # --- what happens to servers ---

    def on_ready(self, server):
        self.note(f"{server} is ready, with {server.given_bytes / GB:.1f} GB and a context of {server.context_tokens}")
        for card in server.cards:
            claims = {str(each): round(each.claim_on(card) / GB, 2) for each in card.held}
            self.check(sum(claims.values()) <= card.usable / GB + 0.05, KEEPS_MEMORY, f"{card} of {card.usable / GB} GB owes {claims}")

    def on_out_of_memory(self, server):
        self.check(False, KEEPS_MEMORY, f"{server} has died for lack of memory")

    def on_request(self, server, *, is_probe):
        self.check(not server.is_asleep, SLEEPS, f"{server} has got a request while it sleeps")
        if is_probe or server.given_up_at >= clock.now - 1:
            return
        server.tried_at.append(clock.now)
        is_trial = sum(at > clock.now - TRIAL_S for at in server.tried_at) <= max(1, len(self.cluster.sidecars))
        others = [each for each in server.model.running if each.is_serving and not each.freeze]
        has_sibling = any(each.worker is server.worker or not is_trial for each in others)
        self.check(not has_sibling, OBSERVED, f"{server} was found silent, and still gets requests")

    def on_sleep(self, server):
        self.note(f"{server} goes to sleep")
        self._judge_eviction(server)

    def on_stop(self, server):
        self.note(f"{server} is stopped")
        if server.is_serving and not (server.freeze or server.wake_fault):
            self._judge_eviction(server)
        if server.is_ready and not (server.freeze or server.model.has_failed_to_wake) and self.disk != "fills up":
            self._judge_lost_sleep(server)

    def _displacing(self, server):
        """Return the requests that a model's last server may be leaving for, or None if it leaves for its own model."""
        waiting = self.waiting()
        has_successor = any(each is not server and not (each.is_stopping or each.is_asleep) for each in server.model.running)
        return None if has_successor or any(ask.model is server.model for ask in waiting) else waiting

    def _judge_eviction(self, server):
        waiting, is_in_use = self._displacing(server), server.model in self.in_use
        if waiting is None or len(waiting) > 1:
            return
        if not waiting:
            self.check(not is_in_use, NO_WISH, f"{server} is evicted, although no other model waits")
            return
        [(model, tokens)] = waiting
        if not is_in_use and any(each.is_asleep and set(each.cards) & set(server.cards) for each in model.running):
            return  # its wake is sooner than a start elsewhere
        if not is_in_use and self.parking == "moves" and any(each.parked_bytes for each in model.running):
            return  # the same, on any card
        failed_on = {card.worker for each in model.servers if each.exit_code == 1 and model.fault for card in each.cards}
        rooms = [card for card in self.cards if card.worker not in failed_on and self.has_room(model, card, tokens)]
        if self.episode == "long_response":  # a response that has begun grows where it is
            rooms = [card for card in rooms if card.worker == server.cards[0].worker]
        detail = f"{server} is evicted for {tokens} tokens to {model.name}, which has room on {', '.join(map(str, rooms))}"
        if is_in_use:
            self.check(not rooms, NO_WISH, detail)
        elif self.has_one_caller and model.longest_tokens < 12_000:  # a larger cache may take idle memory
            self.check(not rooms, ONE_CALLER if all(map(self.on, rooms)) else NO_IDLE_WAIT, detail)

    def _judge_lost_sleep(self, server):
        waiting = self._displacing(server)
        if server.can_sleep and len(server.cards) == 1 and waiting and len(waiting) == 1:
            [card], [(model, tokens)] = server.cards, waiting
            awake_bytes = sum(each.given_bytes for each in self.on(card) if each is not server and not each.is_asleep)
            waking_bytes = [each.given_bytes for each in model.running if each.is_asleep and card in each.cards]  # it keeps its size
            own_bytes = max([model.generous_bytes(card, max(tokens, model.longest_tokens)), *waking_bytes])
            needed_bytes = own_bytes + SLEEPER_BYTES * len(self.on(card))
            could_sleep = self.parking != "none" or awake_bytes + needed_bytes + RESERVE_BYTES <= card.usable
            self.check(not could_sleep, SLEEPS, f"{server} is stopped for {model.name}")

    # --- requests ---

    async def ask(self, model, tokens=10, *, key="ada", count=2, must_answer=True, **fields):
        """Send a model the kind of request that it serves. `count` is the length of a chat's answer."""
        text = f"{self.rng.random():<40}" + "abc " * (tokens - 10)
        model.longest_tokens = max(model.longest_tokens, tokens if must_answer else 0)
        self.open.append(ask := Ask(model, tokens))
        try:
            call = await self._send(model, key, text, {"max_tokens": count, **fields})
        finally:
            self.open.remove(ask)
        if tokens > 10 or call.error or call.ended_at - call.began_at > 30:
            self.note(f"{tokens} tokens to {model.name}: {call}")
        self.check(not (must_answer and call.error), ANSWERED, f"{tokens} tokens to {model.name}: {call}")
        if model.kind.route == CHAT and not call.error:
            self.check(call.text == answer_to(text[:40], count), ANSWERED, f"{call} has the wrong text {call.text!r}")
        return call

    async def ask_for_length(self, model, length, **fields):
        """Ask a chat model for an answer that ends by itself after `length` tokens. It gets all of that or an error.

        Without a limit, it is sure only of RESPONSE_TOKENS.
        """
        text = f"{f'length={length}':<40}"
        model.longest_tokens = max(model.longest_tokens, length)
        self.open.append(ask := Ask(model, length))
        try:
            call = await self._send(model, "ada", text, fields)
        finally:
            self.open.remove(ask)
        self.note(f"{length} tokens from {model.name}, with {fields}: {call}")
        if not call.error and "max_tokens" not in fields:
            length = max(min(length, RESPONSE_TOKENS), call.tokens[2])
        detail = f"{call} has {len(call.text) // 4} of {length} tokens, and counts {call.tokens}"
        self.check(call.error or call.text == answer_to(text, length), ANSWERED, detail)
        self.check(call.error or call.tokens[::2] == (11, length), ANSWERED, detail)
        return call

    async def _send(self, model, key, text, fields):
        route = model.kind.route
        if route == TRANSCRIBE:
            return await self._make(lambda call: self._transcribe(call, model), key)
        bodies = {
            CHAT: {"messages": [{"role": "user", "content": text}], "temperature": 0, **fields},
            EMBED: {"input": text},
            RERANK: {"query": "Which?", "documents": [text]},
        }
        body = {"model": model.name, **bodies[route]}
        if route == CHAT and self.rng.random() < 0.7:
            return await self.stream(key, body | {"stream": True}, leaves_after=float("inf"))
        return await self.send(key, "POST", route, body)

    async def _transcribe(self, call, model):
        url, headers = f"http://{call.gateway.host}:8080/v1/{TRANSCRIBE}", {"authorization": f"Bearer {self.secrets[call.key]}"}
        response = await self.http.post(url, data={"model": model.name}, files={"file": b"RIFF"}, headers=headers)
        if problem := json.loads(response.content).get("error"):
            call.error, call.message = str(problem["code"]), problem["message"]

    async def until(self, holds, most_s):
        """Wait until something holds, and return whether it does."""
        deadline = clock.now + most_s
        while not holds() and clock.now < deadline:  # noqa: ASYNC110
            await asyncio.sleep(1)
        return holds()


def _holds(server, ask):
    needed_tokens = min(ask.model.kind.context, DENSE_FACTOR * ask.tokens + 16)
    return server.is_serving and not server.freeze and server.context_tokens >= needed_tokens
