"""Run the traced agents on one 8B model, beside quiet models that share its GPUs."""

from dataclasses import replace
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final, NamedTuple

from gpus.machines import Machines
from gpus.roost_runs import Settings, cluster_of, with_size, without_sizes
from gpus.traffic import CARD_BYTES, MODELS, Model
from roost.sim import Ask, Simulation
from roost.sim.load.traffic import OpenSource, TrafficParts
from roost.sim.prefix_trace import Subagents, TracedConversation
from roost.sim.traces import read_prefix_trace

AGENTS_MODEL: Final = Model(8, 16, 131)
NAME: Final = "agents"
QUIET_MODELS: Final = 20
QUIET_RATE: Final = 0.2  # requests a second, in all
CONTEXT_TOKENS: Final = 262_144
MAX_PROMPT_TOKENS: Final = 128_000
WARM_UP_S: Final = 900.0
DURATION_S: Final = 2700.0


class AgentsRun(NamedTuple):
    """The agents' mean step after the warm-up, and the counts of the whole run."""

    step_s: float
    lost: int
    loads: int


def run_agents(folder: Path, seed: int, gpus: int, per_worker: int, agents: int, *, has_whole_cards: bool) -> AgentsRun:
    """Run them with no `size` at all, or with whole GPUs stated for their model."""
    rng = Random(f"agents {seed}")
    models = {NAME: AGENTS_MODEL} | {f"m{number}": rng.choice(MODELS) for number in range(QUIET_MODELS)}
    specs, options = without_sizes(models, CARD_BYTES, gpus, CONTEXT_TOKENS)
    if has_whole_cards:
        specs[0] = with_size(NAME, CARD_BYTES)
        del options[NAME]
    trace = read_prefix_trace(next(folder.rglob("claude_code_sessions.jsonl.gz")))
    conversations = [_on_one_model(each) for each in trace.conversations]
    trace = replace(trace, conversations=conversations, agents=agents)
    trace = replace(trace, max_prompt_tokens=MAX_PROMPT_TOKENS, system_tokens=8192, ramp_s=120.0)
    simulation = Simulation(
        **cluster_of(models, CARD_BYTES, gpus, Settings(Machines(per_worker)), options), models=specs, trace=trace, seed=seed
    )

    times = sorted([rng.uniform(0.0, DURATION_S) for _ in range(round(QUIET_RATE * DURATION_S))])
    popularity = [1 / rank for rank in range(1, QUIET_MODELS + 1)]
    asks = [Ask(at_s, rng.choices(range(1, QUIET_MODELS + 1), popularity)[0], 1000, 200) for at_s in times]
    OpenSource(TrafficParts(simulation.agenda, simulation.ledger, simulation._clients, 1), iter(asks)).begin(None, DURATION_S)  # noqa: SLF001

    run = simulation.run(duration_s=DURATION_S)
    log = run.ledger
    served = list(log.served())
    steps = [log.sojourn_s[number] for number in served if log.model[number] == 0 and log.arrival_s[number] >= WARM_UP_S]
    return AgentsRun(fmean(steps), len(log) - len(served), round(run.totals["loads"]))


def _on_one_model(conversation: TracedConversation) -> TracedConversation:
    return [
        Subagents(tuple(map(_on_one_model, step.conversations))) if isinstance(step, Subagents) else step._replace(model=NAME)
        for step in conversation
    ]
