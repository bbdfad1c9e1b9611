"""Draw small clusters of unlike machines, with their models and callers."""

import math
from dataclasses import dataclass, replace
from random import Random

CHAT, AGENT, DOCUMENTS, PICTURES, EMBEDDINGS, UPLOAD, ENDLESS = "chat", "agent", "documents", "pictures", "embeddings", "upload", "endless"
LOCAL, EMBEDDER, PROVIDER = "local", "embedder", "provider"
LONG_CONTEXT = 131_072


@dataclass(frozen=True)
class Machine:
    """`spaces` is the number of models that fit. It starts with the models in `warm`, and keeps those in `pinned`.

    `cards` divides the spaces among its GPUs.
    """

    slowness: float = 1.0
    spaces: int = 1
    parallel: int = 32
    context_tokens: int = LONG_CONTEXT
    warm: tuple[str, ...] = ()
    pinned: tuple[str, ...] = ()
    cards: tuple[int, ...] = ()


@dataclass(frozen=True)
class Model:
    """A provider's model takes any number of requests at once, and thinks unseen for `thinking_s`. The others prefill in order.

    On a machine with cards, it takes a space on each of `gpus`.
    """

    name: str
    kind: str = LOCAL
    load_s: float = 1.0
    token_bytes: float = 4.0
    reports_cached: bool = True
    min_copies: int = 0
    thinking_s: float = 0.0
    gpus: int = 1
    max_copies: int = 0


@dataclass(frozen=True)
class Caller:
    """Sends `requests` in turn from `begins_s` on, with a mean pause of `pause_s`. An upload does not wait for its responses."""

    kind: str
    model: str
    requests: int
    prompt_tokens: int
    pause_s: float
    begins_s: float = 0.0


@dataclass(frozen=True)
class Mishap:
    """From `at_s` on, the next `count` requests or starts of a model take `extra_s` longer. For a start, the model is unloaded first."""

    model: str
    at_s: float
    extra_s: float
    count: int = 1
    is_start: bool = False


@dataclass(frozen=True)
class Scenario:
    seed: int
    machines: tuple[Machine, ...]
    models: tuple[Model, ...]
    callers: tuple[Caller, ...] = ()
    mishaps: tuple[Mishap, ...] = ()
    plane: str = "central"
    noise: float = 0.0  # the most that is added to a request's time, as a share of its prefill
    timeout_s: float | None = None
    rests_s: float = 0.0  # after the last response
    shares_ram: bool = False  # the machines are workers of one machine, and each may hold all of its RAM

    def model(self, name):
        return next(each for each in self.models if each.name == name)

    @property
    def load_s(self):
        return max(each.load_s for each in self.models)

    def __str__(self):
        head = f"seed {self.seed}, {self.plane}, noise {self.noise}, timeout {self.timeout_s}"
        return "\n  ".join([head, *map(repr, (*self.machines, *self.models, *self.callers, *self.mishaps))])


def draw_machine(rng, *, are_contexts_equal):
    is_cpu = rng.random() < 0.4
    return Machine(
        slowness=rng.choice((10.0, 30.0) if is_cpu else (1.0, 1.0, 3.0)),
        spaces=rng.choice((1, 1, 2, 3)),
        parallel=rng.choice((1, 4, 4) if is_cpu else (16, 64)),
        context_tokens=LONG_CONTEXT if are_contexts_equal else rng.choice((2048, 8192, LONG_CONTEXT)),
    )


def draw_model(rng, name, kind, load_s):
    return Model(
        name,
        kind,
        load_s=0.01 if kind == PROVIDER else round(load_s * rng.uniform(0.5, 1.0), 2),
        token_bytes=round(rng.uniform(1.5, 6.0), 1),
        reports_cached=rng.random() < 0.5,
        thinking_s=rng.choice((0.5, 4.0, 10.0)) if kind == PROVIDER else 0.0,
    )


def draw_cluster(seed):
    """Draw 1-4 machines and 2-4 models, without traffic. Every model has a machine that pins and minimums leave to it."""
    rng = Random(f"cluster {seed}")
    are_contexts_equal = rng.random() < 0.5
    machines = [draw_machine(rng, are_contexts_equal=are_contexts_equal) for _ in range(rng.choice((1, 2, 2, 3, 3, 4)))]
    machines[0] = replace(machines[0], context_tokens=LONG_CONTEXT)
    load_s = math.exp(rng.uniform(math.log(1.0), math.log(600.0 if rng.random() < 0.15 else 60.0)))
    kinds = [LOCAL, LOCAL, *rng.sample((LOCAL, EMBEDDER, PROVIDER), rng.randint(0, 2))]
    models = [draw_model(rng, name, kind, load_s) for name, kind in zip("abcd", kinds, strict=False)]
    local = [each.name for each in models if each.kind != PROVIDER]
    for at, machine in enumerate(machines):
        warm = tuple(local[at : at + 1]) if rng.random() < 0.6 else ()
        is_pinned = machine.spaces > 1 and rng.random() < 0.3
        machines[at] = replace(machine, warm=warm, pinned=warm if is_pinned else ())
    for at in range(2):
        if len(machines) > 1 and rng.random() < 0.25:
            models[at] = replace(models[at], min_copies=1)
    rng.shuffle(machines)
    plane = "gossip" if load_s < 20 and rng.random() < 0.2 else "central"
    scenario = Scenario(seed, tuple(machines), tuple(models), plane=plane, noise=rng.choice((0.0, 0.3)))
    return with_cards(scenario) if rng.random() < 0.5 else scenario


def draw_cards(rng):
    return tuple(rng.choice((1, 1, 2, 3)) for _ in range(rng.choice((1, 2, 2, 3, 4, 8))))


def with_cards(scenario):
    """Give the fast machines 1-8 unequal GPUs. One model may need two, if a machine with the longest context can always hold it."""
    rng = Random(f"cards {scenario.seed}")
    machines = []
    for machine in scenario.machines:
        cards = draw_cards(rng) if machine.slowness < 10.0 else ()
        machines.append(
            replace(machine, cards=cards, spaces=sum(cards), pinned=machine.pinned if sum(cards) > 1 else ()) if cards else machine
        )
    models = list(scenario.models)
    if any(len(each.cards) > 2 and each.context_tokens == LONG_CONTEXT for each in machines) and rng.random() < 0.5:
        models[1] = replace(models[1], gpus=2)
        machines = [replace(each, warm=(), pinned=()) if "b" in each.warm and each.cards else each for each in machines]
    return replace(scenario, machines=tuple(machines), models=tuple(models))


def draw_caller(rng, scenario, model, requests):
    """Draw a caller whose requests last for several load times."""
    kind = EMBEDDINGS if model.kind == EMBEDDER else rng.choice((CHAT, CHAT, AGENT, DOCUMENTS, PICTURES))
    prompt_tokens = {CHAT: 60, AGENT: 9000, DOCUMENTS: rng.choice((3000, 20_000)), PICTURES: 1500, EMBEDDINGS: rng.choice((80, 1800))}[kind]
    pause_s = rng.choice((0.0, 0.3, 3.0, 0.3 * scenario.load_s))
    return Caller(kind, model.name, requests, prompt_tokens, round(pause_s, 1), round(rng.uniform(0, 5), 1))


def with_callers(scenario, count=None, requests=15):
    """Add from one caller to many."""
    rng = Random(f"callers {scenario.seed}")
    models = rng.choices(scenario.models, k=count or rng.choice((1, 2, 3, 5, 8)))
    return replace(scenario, callers=tuple(draw_caller(rng, scenario, model, requests) for model in models))
