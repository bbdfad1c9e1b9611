"""Results of `roost chaos`: each trial's measurements, whether each fault scenario passed, and the Markdown report."""

import re
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from roost.lab.chaos.core.scenario import ChaosScenario
from roost.lab.chaos.core.scenarios import CHAOS_SCENARIOS, ENGINES

MAX_MEDIAN_RECOVERY_S: Final = 0.5  # a stall that a reader of the stream barely notices
MIN_GOODPUT: Final = 0.9
MAX_RECOVERY_S: Final = 4.0  # 3 s to detect a silent worker, plus 1 s to fail over


@dataclass(frozen=True, slots=True)
class Trial:
    """Measurements of one trial (a single run of a fault scenario). Times are in seconds.

    - `failures`: "REASON: MESSAGE" of each failed request.
    - `refused`: requests rejected promptly under overload.
    - `goodput`: tokens per second of completed requests under overload, relative to the rate before it.
    - `leaderless_s`: longest time without a leading coordinator, if there are several.
    - `stale_commands`: commands that workers executed for a deposed leader.
    """

    requests: int
    tokens: int
    lost: int
    repeated: int
    wrong: int
    failures: tuple[str, ...]
    recovery_s: float
    longest_s: float
    refused: int = 0
    goodput: float | None = None
    leaderless_s: float | None = None
    stale_commands: int = 0


@dataclass(frozen=True, slots=True)
class ScenarioResult:
    """The results of a chaos scenario's trials. `skipped` is the reason why none ran; `broken` holds the errors of aborted trials."""

    scenario: ChaosScenario
    seed: int
    trials: tuple[Trial, ...] = ()
    skipped: str = ""
    broken: tuple[str, ...] = ()

    @property
    def misses(self) -> tuple[str, ...]:
        """List the reliability targets that this chaos scenario missed, such as no lost tokens. Empty if it passed or was skipped."""
        broken = (f"{len(self.broken)} trials aborted ({', '.join(sorted(set(self.broken)))})",) if self.broken else ()
        if not self.trials:
            return broken
        bad = sum(trial.lost + trial.repeated + trial.wrong for trial in self.trials)
        failures = [failure.partition(":")[0] for trial in self.trials for failure in trial.failures]
        stale = sum(trial.stale_commands for trial in self.trials)
        empty_trials = sum(trial.tokens == 0 for trial in self.trials)
        checks = (
            (bad > 0, f"{bad} tokens lost, repeated or wrong"),
            (bool(failures), f"{len(failures)} requests failed ({', '.join(sorted(set(failures)))})"),
            (empty_trials > 0, f"{empty_trials} trials without a token"),
            (self.goodput < MIN_GOODPUT, f"goodput {self.goodput:.2f} of the rate before the overload"),
            (self.median_s > MAX_MEDIAN_RECOVERY_S, f"median recovery above {MAX_MEDIAN_RECOVERY_S:g} s"),
            (self.worst_s > MAX_RECOVERY_S, f"worst recovery above {MAX_RECOVERY_S:g} s"),
            (stale > 0, f"{stale} commands executed for a deposed leader"),
        )
        return (*broken, *(message for is_missed, message in checks if is_missed))

    @property
    def is_lossless(self) -> bool:
        """Return whether all trials ran with no failed request and no lost, repeated or wrong token, however slow the recovery."""
        return (
            bool(self.trials)
            and not self.broken
            and not any(trial.lost or trial.repeated or trial.wrong or trial.failures for trial in self.trials)
        )

    @property
    def goodput(self) -> float:
        """Return the trials' median token rate under overload, relative to the rate before it; 1.0 if the scenario has no overload."""
        return statistics.median(1.0 if trial.goodput is None else trial.goodput for trial in self.trials)

    @property
    def median_s(self) -> float:
        return statistics.median(trial.recovery_s for trial in self.trials)

    @property
    def worst_s(self) -> float:
        return max(trial.recovery_s for trial in self.trials)

    @property
    def leaderless(self) -> str:
        """Format how long the cluster had no elected leader, as "median/worst" seconds across the trials.

        Return "" for a cluster with a single coordinator, which holds no elections.
        """
        times = [trial.leaderless_s for trial in self.trials if trial.leaderless_s is not None]
        return f"{statistics.median(times):.1f}/{max(times):.1f}" if times else ""

    @property
    def verdict(self) -> str:
        if self.skipped:
            return f"skipped: {self.skipped}"
        return f"missed: {'; '.join(self.misses)}" if self.misses else "holds"


def repeat_command(result: ScenarioResult, *, trials: int, duration_s: float) -> str:
    """Return the command line that reproduces a result."""
    engine = f" --engine {result.scenario.engine}" if result.scenario.engine else ""
    return f"roost chaos --rows {result.scenario.name}{engine} --trials {trials} --seed {result.seed} --duration {duration_s:g}"


def cells(result: ScenarioResult) -> tuple[str, ...]:
    """Format a fault scenario's result as the cells of one row of the report table, in the order of HEADINGS."""
    trials, scenario = result.trials, result.scenario
    description = f"{scenario.description} ({scenario.engine})" if scenario.engine else scenario.description
    if not trials:
        return (description, scenario.mode, "0", "", "", "", "", "", "", "", "", result.verdict)
    bad = "/".join(str(sum(getattr(trial, name) for trial in trials)) for name in ("lost", "repeated", "wrong"))
    return (
        description,
        scenario.mode,
        str(len(trials)),
        str(sum(trial.requests for trial in trials)),
        str(sum(trial.tokens for trial in trials)),
        bad,
        str(sum(len(trial.failures) for trial in trials)),
        f"{result.median_s:.2f}/{result.worst_s:.2f}",
        f"{max(trial.longest_s for trial in trials):.2f}",
        result.leaderless,
        f"{result.goodput:.2f}" if scenario.is_overload else "",
        result.verdict,
    )


HEADINGS: Final = (
    "Fault",
    "Mode",
    "Trials",
    "Requests",
    "Tokens",
    "Lost/repeated/wrong",
    "Failed",
    "Recovery (s)",
    "Longest wait (s)",
    "No leader (s)",
    "Goodput",
    "Verdict",
)


def render_report(results: Sequence[ScenarioResult], *, trials: int, duration_s: float, before: str = "") -> str:
    """Render the Markdown report of `roost chaos`. Scenarios that were not run keep their rows from the previous report, `before`."""
    own_engine = {scenario.name: scenario.engine for scenario in CHAOS_SCENARIOS}
    lines = {(found[1], found[2] or own_engine.get(found[1])): line for line in before.splitlines() if (found := _RESULT_ROW.search(line))}
    for result in results:
        line = f"| {' | '.join(cells(result))} | `{repeat_command(result, trials=trials, duration_s=duration_s)}` |"
        lines[result.scenario.name, result.scenario.engine] = line
    table = ["| " + " | ".join((*HEADINGS, "Command")) + " |", "|" + " --- |" * (len(HEADINGS) + 1)]
    table += [lines[scenario.name, engine] for scenario in CHAOS_SCENARIOS for engine in ("", *ENGINES) if (scenario.name, engine) in lines]
    return PAGE.format(table="\n".join(table), median=MAX_MEDIAN_RECOVERY_S, worst=MAX_RECOVERY_S, goodput=MIN_GOODPUT)


_RESULT_ROW: Final = re.compile(r"^\| .*`roost chaos --rows (\S+)(?: --engine (\S+))? ")
PAGE: Final = """# Reliability

Generated by `roost chaos --page FILE`: do not edit. Each row is a fault scenario on a real cluster of processes on one machine. Clients
send a steady load and know every token they should receive. Tokens are simulated unless the row names an engine or a model server. The
seed determines the faults.

- **Lost, repeated, wrong**: tokens, checked by index and text against a run without faults. `llama-server` is checked by index only,
  because its output depends on what else is in the batch.
- **Failed**: requests that ended with an error. Other workers were available, so a retry could have saved each.
- **Recovery** (median and worst trial): the longest time after the first fault in which requests were open and none received a token.
- **Longest wait**: the longest time that any request waited for its next token, including the first.
- **No leader** (median and worst trial), with several coordinators: the longest time without a leader. Sidecars scheduled meanwhile.
- **Goodput**, under overload: tokens per second of completed requests, relative to the rate before the overload. A prompt rejection
  under overload is not a failure.

Other load on the machine increases these times, and a few trials are weak evidence for the worst case. Requests are routed round-robin, so
that every worker has some when it fails. Scenarios with a real model use 4 clients, because the model needs CPU, and start with the model
loaded on every worker. They use the default policy, because round-robin would force a cold start on a restarted worker.

Targets: no lost, repeated or wrong token; no failed request; recovery within {median:g} s (median) and {worst:g} s (worst); goodput of at
least {goodput:g}.

{table}
"""
