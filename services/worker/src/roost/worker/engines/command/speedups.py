"""What a server's start can do without, and which of those to blame when it fails. No IO."""

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from roost.worker.engines.command.vllm.cache_server import CONNECTOR_FLAG

USAGE_ERROR: Final = 2  # argparse's exit code
# No speedup causes these errors, so a start without it would only waste a minute.
_WRONG_SETTINGS: Final = re.compile(
    r"available Mamba cache blocks|cannot be used with the tokenizer|invalid tool call parser|less than requested memory for kv \(-"
)
_ERROR: Final = re.compile(r"(?:Error|Exception|error)\b.*")
_NOTICE: Final = re.compile(r"\b(?:DEBUG|INFO|WARNING) \d\d-\d\d ")  # vLLM has gone on after such a line
_OUT_OF_MEMORY: Final = re.compile(r"out of (\w+ )?memory", re.IGNORECASE)
# The worker corrects a server's size, tool parser and priorities itself, and then starts it again.
_CORRECTED: Final = re.compile(r"(?<!illegal )memory|cache|SWA pool|budget|tool.pars|priority|scheduling.policy", re.IGNORECASE)


class Speedup(enum.Enum):
    """What a server can do without, in the order in which it is given up. SGLang has only SLEEP."""

    SPARE = "spare"
    LMCACHE = "LMCache"
    WEIGHTS_FILE = "the weights' file"
    SLEEP = "sleep"


_NAMED_BY: Final = {
    Speedup.WEIGHTS_FILE: re.compile(r"roost_sleep|sleep.mode.backend|worker.extension", re.IGNORECASE),
    Speedup.SLEEP: re.compile(r"sleep.mode|cumem|memory.?saver|weights.cpu.backup|expandable.segments", re.IGNORECASE),
}


@dataclass(frozen=True, slots=True)
class SpeedupSuspect:
    """The speedup to leave out next. If no error names it, only a start that then succeeds shows that it was the cause."""

    speedup: Speedup
    is_named: bool = False


def suspect_of(speedups: Sequence[Speedup], output: Sequence[str], exit_code: int | None, *, is_last_size: bool) -> SpeedupSuspect | None:
    """Return which of a failed server's `speedups` to leave out, or None if that would not help.

    `is_last_size`: the worker will not try again with more memory.
    """
    errors = "\n".join(found[0] for line in output if (found := _ERROR.search(line)) and not _NOTICE.search(line))
    if not _OUT_OF_MEMORY.search(errors):  # the sleep's allocator names itself in that error too
        for speedup, pattern in _NAMED_BY.items():
            if speedup in speedups and pattern.search(errors):
                return SpeedupSuspect(speedup, is_named=True)
    is_mistyped = exit_code == USAGE_ERROR and CONNECTOR_FLAG not in errors
    if not speedups or is_mistyped or any(map(_WRONG_SETTINGS.search, output)):
        return None
    if speedups[0] not in _NAMED_BY:
        return SpeedupSuspect(speedups[0])
    is_corrected = _CORRECTED.search(errors) or any(map(_OUT_OF_MEMORY.search, output))
    return None if is_corrected and not is_last_size else SpeedupSuspect(Speedup.SLEEP)


def without(speedups: Sequence[Speedup], *lacking: Speedup) -> list[Speedup]:
    """Return the speedups that remain. The weights' file needs sleep."""
    if Speedup.SLEEP in lacking:
        lacking = (*lacking, Speedup.WEIGHTS_FILE)
    return [speedup for speedup in speedups if speedup not in lacking]
