"""What a trial measured, the verdict on a row, and the page that says so."""

from __future__ import annotations

import re
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from roost.lab.chaos.core.scenario import ChaosScenario
from roost.lab.chaos.core.scenarios import ENGINES, ROWS

MEDIAN_S: Final = 0.5  # recovery that is hardly noticed by who reads along
GOODPUT: Final = 0.9
WORST_S: Final = 4.0  # 3 s of silence until a worker counts as lost, and one more to go on elsewhere


@dataclass(frozen=True, slots=True)
class Trial:
    """One row once. Tokens and requests are counts, times seconds; `failures` are "REASON: MESSAGE" of requests that failed.

    `refused`: requests of a crowd that were told at once that there is no room. `goodput`: tokens a second of answers that came to their
    end, while the crowd was there, in proportion to those before it came. `leaderless_s`: the longest time in which none of several
    coordinators decided; `stale_commands`: what workers did for a leader that another had followed.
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
class Result:
    """A row with its trials; `skipped` says why there are none, `broken` why some came to no end."""

    row: ChaosScenario
    seed: int
    trials: tuple[Trial, ...] = ()
    skipped: str = ""
    broken: tuple[str, ...] = ()

    @property
    def misses(self) -> tuple[str, ...]:
        """Each target that was missed, in words. Empty: the row holds, or was skipped."""
        broken = (f"{len(self.broken)} trials came to no end ({', '.join(sorted(set(self.broken)))})",) if self.broken else ()
        if not self.trials:
            return broken
        bad = sum(trial.lost + trial.repeated + trial.wrong for trial in self.trials)
        failures = [failure.partition(":")[0] for trial in self.trials for failure in trial.failures]
        stale = sum(trial.stale_commands for trial in self.trials)
        asleep = sum(trial.tokens == 0 for trial in self.trials)
        checks = (
            (bad > 0, f"{bad} tokens lost, repeated or wrong"),
            (bool(failures), f"{len(failures)} requests failed ({', '.join(sorted(set(failures)))})"),
            (asleep > 0, f"{asleep} trials without a token"),
            (self.goodput < GOODPUT, f"goodput {self.goodput:.2f} of what it was without the crowd"),
            (self.median_s > MEDIAN_S, f"median recovery above {MEDIAN_S:g} s"),
            (self.worst_s > WORST_S, f"worst recovery above {WORST_S:g} s"),
            (stale > 0, f"{stale} commands carried out for a leader that another had followed"),
        )
        return (*broken, *(words for is_missed, words in checks if is_missed))

    @property
    def is_whole(self) -> bool:
        """No token and no request was lost, however long it took."""
        return (
            bool(self.trials)
            and not self.broken
            and not any(trial.lost or trial.repeated or trial.wrong or trial.failures for trial in self.trials)
        )

    @property
    def goodput(self) -> float:
        """Of the median trial; 1.0 where no crowd came."""
        return statistics.median(1.0 if trial.goodput is None else trial.goodput for trial in self.trials)

    @property
    def median_s(self) -> float:
        return statistics.median(trial.recovery_s for trial in self.trials)

    @property
    def worst_s(self) -> float:
        return max(trial.recovery_s for trial in self.trials)

    @property
    def leaderless(self) -> str:
        """Median and worst in seconds; empty where one coordinator decides alone."""
        times = [trial.leaderless_s for trial in self.trials if trial.leaderless_s is not None]
        return f"{statistics.median(times):.1f}/{max(times):.1f}" if times else ""

    @property
    def verdict(self) -> str:
        if self.skipped:
            return f"skipped: {self.skipped}"
        return "; ".join(("missed: " if place == 0 else "") + miss for place, miss in enumerate(self.misses)) or "holds"


def command(result: Result, *, trials: int, duration_s: float) -> str:
    """What repeats the row."""
    engine = f" --engine {result.row.engine}" if result.row.engine else ""
    return f"roost chaos --rows {result.row.name}{engine} --trials {trials} --seed {result.seed} --duration {duration_s:g}"


def cells(result: Result) -> tuple[str, ...]:
    """What HEADINGS name."""
    trials, row = result.trials, result.row
    says = f"{row.says} ({row.engine})" if row.engine else row.says
    if not trials:
        return (says, row.mode, "0", "", "", "", "", "", "", "", "", result.verdict)
    bad = "/".join(str(sum(getattr(trial, name) for trial in trials)) for name in ("lost", "repeated", "wrong"))
    return (
        says,
        row.mode,
        str(len(trials)),
        str(sum(trial.requests for trial in trials)),
        str(sum(trial.tokens for trial in trials)),
        bad,
        str(sum(len(trial.failures) for trial in trials)),
        f"{result.median_s:.2f}/{result.worst_s:.2f}",
        f"{max(trial.longest_s for trial in trials):.2f}",
        result.leaderless,
        f"{result.goodput:.2f}" if row.crowd else "",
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


def page(results: Sequence[Result], *, trials: int, duration_s: float, before: str = "") -> str:
    """The markdown page: what is meant, one line a row, and the command that repeats each. Rows that were not played keep the line that
    they have on the page `before`.
    """
    own_engine = {row.name: row.engine for row in ROWS}
    lines = {(found[1], found[2] or own_engine.get(found[1])): line for line in before.splitlines() if (found := _PLAYED.search(line))}
    for result in results:
        line = f"| {' | '.join(cells(result))} | `{command(result, trials=trials, duration_s=duration_s)}` |"
        lines[result.row.name, result.row.engine] = line
    table = ["| " + " | ".join((*HEADINGS, "Command")) + " |", "|" + " --- |" * (len(HEADINGS) + 1)]
    table += [lines[row.name, engine] for row in ROWS for engine in ("", *ENGINES) if (row.name, engine) in lines]
    return PAGE.format(table="\n".join(table), median=MEDIAN_S, worst=WORST_S, goodput=GOODPUT)


_PLAYED: Final = re.compile(r"^\| .*`roost chaos --rows (\S+)(?: --engine (\S+))? ")
PAGE: Final = """# Reliability

Made by `roost chaos --page docs/reliability.md`: do not edit. Each row is a real cluster of processes on one machine, with simulated
tokens unless an engine is named or the row is about others, and a steady load of callers that know every token they should get. A row's
faults are drawn from its seed.

- **Lost, repeated, wrong**: tokens, each checked by index and text against an undisturbed run; those of `llama-server` by index only, for
  what it computes beside a text may change it.
- **Failed**: requests that ended with an error; other workers were there, so another try could have saved each.
- **Recovery** (median and worst of the trials): the longest time after the first fault in which requests were open and none of them got
  a token.
- **Longest wait**: the longest that any one request waited for its next token, the first included.
- **No leader** (median and worst), where one of several coordinators decides: the longest time in which none did. Sidecars did.
- **Goodput**, where a crowd comes for whom there is no room: tokens a second of answers that came to their end, in proportion to those
  before it came. What a crowd is refused at once is no failure.

Times are those of the machine as it was: other work on it makes them longer. A row of few trials says little of its worst case. Workers
take turns, so that each has requests when it falls. Rows with a real model have four callers, for it needs processors, and begin with the
model ready on every worker; there the default policy places, for each turn of a worker that came back would be a cold start.

Targets: no token lost, repeated or wrong, no request failed, recovery at most {median:g} s in the median and {worst:g} s at worst, goodput
at least {goodput:g}.

{table}
"""
