"""Follow and describe a change of a model that its replicas take on one at a time."""

import asyncio
import json
import shlex
import time
from collections.abc import Iterator
from typing import Final

import tomlkit
from tomlkit.exceptions import ConvertError

from roost.cli.runner import print_stderr
from roost.cli.subcommands.cluster_entries import time_text
from roost.client.admin import AdminClient
from roost.cluster.config_entries import DRAINING, FAILED, FORMER, UNDONE, WAITING, ConfigEntry
from roost.cluster.redaction import without_secrets

POLL_S: Final = 0.2
MAX_DRAIN_WAIT_S: Final = 10.0  # a response may take minutes, and the change goes on without the command


def has_failed(entry: ConfigEntry) -> bool:
    """Return whether a worker has gone back to the model's previous settings."""
    return any(each.stage == FAILED for each in entry.changes)


async def follow(admin: AdminClient, entry: ConfigEntry, *, is_one_machine: bool) -> ConfigEntry:
    """Print the progress of an entry's change until it has ended or waits for long responses. Return the entry as it is then."""
    revision, shown, shown_at = entry.revision, None, time.monotonic()
    while entry.changes and entry.revision == revision and not has_failed(entry):
        active = next((each for each in entry.changes if each.stage != WAITING), None)
        if active != shown:
            shown, shown_at = active, time.monotonic()
            if active is not None:
                print_stderr(f"roost: {entry.name if is_one_machine else active.worker}: {active.stage}")
        elif (active is None or active.stage == DRAINING) and time.monotonic() - shown_at > MAX_DRAIN_WAIT_S:
            break
        await asyncio.sleep(POLL_S)
        entry = await admin.get(entry.kind, entry.name)
    if entry.revision != revision and not has_failed(entry):  # a failed change is undone
        print_stderr(f"roost: {entry.name} was changed again meanwhile; this is the state of that change")
    return entry


def former_lines(entry: ConfigEntry) -> Iterator[str]:
    """Yield a paragraph for each of a model's latest changes, with the command that puts back what it has replaced."""
    for change in entry.details.get(FORMER, ()):
        values = (f"{key}={_typed(value)}" for key, value in change["settings"].items())
        command = shlex.join(["roost", "models", "set", entry.name, *values])
        if without_secrets(text := json.dumps(change["settings"])) != text:  # a command with hidden values would store them as real ones
            command = f"set the {FORMER} that `roost models show {entry.name} --json` prints; they have a secret"
        yield from ("", f"To undo the change at {time_text(change['at'])} UTC:", f"  {command}")


def _typed(value: object) -> str:
    """Write a value as it follows KEY=. TOML has no null, which only the API can put into a table."""
    if value is None:
        return ""
    try:
        (holder := tomlkit.array()).append(value)  # within an array, tables are inline
    except ConvertError:
        return json.dumps(value, ensure_ascii=False)
    return holder.as_string()[1:-1]


def describe(entry: ConfigEntry, *, is_one_machine: bool) -> Iterator[str]:
    """Yield a line for each worker that does not run the entry's settings yet."""
    failed = [each for each in entry.changes if each.stage == FAILED]
    for change in failed:
        place = "" if is_one_machine else f" on {change.worker}"
        yield f"The change failed{place}: {change.error}"
    if failed:
        is_undone = entry.details.get(UNDONE)
        yield "It was undone, so the previous settings still apply:" if is_undone else "The previous settings still apply:"
        yield from (f"  {each}" for each in failed[0].previous)
        if not is_undone:
            yield "A worker that restarts gets the new settings, so correct or undo the change first."
    elif entry.changes and is_one_machine:
        yield f"Still changing ({entry.changes[0].stage}). `roost models show {entry.name}` has the result."
    elif entry.changes:
        stages = ", ".join(f"{each.worker} ({each.stage})" for each in entry.changes)
        yield f"Still changing, one replica at a time: {stages}. `roost models show {entry.name}` has the result."
