"""One seeded run: rounds of clients and events, with the invariants checked after each."""

import asyncio
import itertools
import random
import time
from contextlib import suppress

from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S

from mixed_use import invariants
from mixed_use.apis import Request, Sender
from mixed_use.clients import CLIENTS, text
from mixed_use.events import EVENTS, NOT_FOUND
from mixed_use.history import History
from mixed_use.models import EMBEDDER, FILES, PULLED
from mixed_use.scenes import SCENES

QUIET_S = 3.0
SAMPLE_S = 0.05
LOADS_PER_REQUEST = 1.5  # its own, and now and then one for a larger cache
COMPUTED_SHARE = 2  # of what the requests would compute without any cache; a draft model and failovers add to that


class Run:
    def __init__(self, seed, deployment, plain):
        self.rng = random.Random(seed)
        self.deployment = deployment
        self.plain = plain
        self.history = History()
        self.secrets = {}
        self.revoked_at = {}
        self.midnights = []
        self.prompt_tokens = {}  # by request, as llama.cpp counts them
        self.round_ends = {}  # by request
        self.shared_system = text(self.rng, 700)
        self.is_busy = False
        self.absence = self.history.begin("the model is not pulled yet", NOT_FOUND, model=PULLED)
        self._numbers = itertools.count(1)
        self._checked = 0

    def next_id(self):
        return f"r{next(self._numbers)}"

    def set_up(self):
        async def configure(client):
            admin = client.admin
            await admin.put("tenant", "research", {"weight": 2})
            keys = {"team": {"tenant": "research"}, "solo": {}, "batch": {"tenant": "research"}}
            keys |= {"scoped": {"models": list(invariants.SCOPE)}, "quota": {"tokens_per_day": invariants.QUOTA_TOKENS}}
            for name, settings in keys.items():
                self.secrets[name] = (await admin.put("key", name, settings)).secret
            await admin.put("model", "added", {"source": await admin.upload([self.deployment.models / "moe.gguf"])})
            await client.load_model("added", replicas=len(self.deployment.workers))  # only the coordinator has an upload at first

        self.deployment.move_clock_to(self.deployment.wall_s() // 86_400 * 86_400 + 86_400 + 3600)  # far from a real midnight
        self.deployment.set_up()
        self.deployment.start()
        self.deployment.call(configure)
        self.add_revocable_key()

    def add_revocable_key(self):
        name = f"guest-{len(self.secrets)}"
        self.secrets[name] = self.deployment.call(lambda client: client.admin.put("key", name, {})).secret
        self.revocable_key = name

    async def ask(self, api, model, key, **fields):
        request = Request(self.next_id(), api, model, key, **fields)
        self.history.requests.append(request)
        try:
            async with asyncio.timeout(HANG_TIMEOUT_S):
                await self._sender.send(request)
        except TimeoutError:
            raise AssertionError(f"{request} has not ended") from None
        return request

    def play_rounds(self, count):
        """Deal every client and event to the rounds. Those of a long run also get further ones."""
        clients = self.rng.sample(CLIENTS, len(CLIENTS))
        events = self.rng.sample(EVENTS, len(EVENTS))
        for number in range(count):
            more_clients = self.rng.sample(CLIENTS, self.rng.randrange(1, count) - 1)
            self._play_round([*clients[number::count], *more_clients], events[number::count])

    def _play_round(self, clients, events):
        loads, tokens, asked = self.loads(), self.deployment.meter.tokens, len(self.history.requests)
        self._with_sender(self._play, clients, events)
        requests = self.history.requests[asked:]
        loads = self.loads() - loads
        tokens = self.deployment.meter.tokens - tokens
        self._check()
        assert loads <= LOADS_PER_REQUEST * len(requests) + len(events) * len(FILES), f"{loads} loads for {len(requests)} requests"
        whole_tokens = sum(map(invariants.whole_tokens, requests))
        assert tokens <= COMPUTED_SHARE * whole_tokens, f"{tokens} tokens were computed for requests of {whole_tokens}"

    def play_scenes(self):
        problems = []

        async def play():
            for scene in SCENES:
                problems.extend([line async for line in scene(self, random.Random(self.rng.random()))])

        self._with_sender(play)
        _require(problems)
        self._check()

    def _with_sender(self, work, *arguments):
        async def run():
            self._sender = Sender(self.deployment, self.secrets)
            try:
                await work(*arguments)
            finally:
                await self._sender.close()

        asyncio.run(run())

    async def _play(self, clients, events):
        def generator():
            return random.Random(self.rng.random())

        self.is_busy = True
        async with asyncio.TaskGroup() as outer:
            watching = outer.create_task(self._watch_gpus())
            async with asyncio.TaskGroup() as tasks:
                for client in clients:
                    tasks.create_task(client(self, generator()))
                for event in events:
                    await asyncio.sleep(self.rng.uniform(0.2, 2.0))
                    await asyncio.to_thread(event, self, generator())
                await asyncio.sleep(self.rng.uniform(0.5, 2.0))
                self.is_busy = False
            watching.cancel()

    async def _watch_gpus(self):
        while True:
            with suppress(FileNotFoundError):
                _require(invariants.check_gpus(self.deployment))
            await asyncio.sleep(SAMPLE_S)

    def loads(self):
        return self.deployment.logs().count("model_loaded")

    def _check(self):
        problems = list(invariants.check_budgets(self.deployment))
        ended_at = time.monotonic()
        for request in self.history.requests[self._checked :]:
            self.round_ends[request.id] = ended_at
            found = (*invariants.check_ending(self, request), *invariants.check_answer(self, request))
            problems += [f"{self.history.span(request.sent_at, request.ended_at)} {request}: {why}" for why in found]
        self._checked = len(self.history.requests)
        _require([*problems, *invariants.check_quota(self)])
        with suppress(AssertionError):  # the next check names them
            eventually(lambda: not invariants.unrecorded(self, invariants.read_records(self)[0]))

    def finish(self):
        """Check that every model answers once it is quiet, and that a stop leaves nothing behind."""
        self._with_sender(self._ask_every_model)
        self._check()
        eventually(self._stays_quiet)
        _require(invariants.check_usage(self, *invariants.read_records(self)))
        self.deployment.stop()
        eventually(lambda: not self.deployment.running_processes())
        _require(invariants.check_nothing_is_left(self.deployment))

    async def _ask_every_model(self):
        for model in FILES:
            for key in ("solo", "quota"):  # long enough to fill the saved conversations' budget, and to use up the quota
                await self.ask("chat", model, key, max_tokens=5, messages=[{"role": "user", "content": text(self.rng, 1000)}])
        await self.ask("embedding", EMBEDDER, "solo", prompt="ba be")

    def _stays_quiet(self):
        loads = self.loads()
        time.sleep(QUIET_S)
        return self.loads() == loads


def _require(problems):
    problems = list(problems)
    assert not problems, "\n".join(problems[:10])
