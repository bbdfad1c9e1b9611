"""Carry out an operator's change of the configuration, and report what the workers and gateways made of it."""

import asyncio
import json
import random
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from roost.cluster.config_entries import FAILED, FOUND, GROUP, KEY, MODEL, SHARED_WITH, UNDONE, ConfigEntry, ModelChange, parse_settings
from roost.cluster.errors import ChangeRefused, DatabaseUnavailable, InvalidField
from roost.cluster.models.distribution import overrides_model
from roost.cluster.models.hub_pin import HUB_NAME, PIN_DETAILS
from roost.cluster.models.overrides import pruned, split
from roost.cluster.models.sources import is_fetched
from roost.coordinator.admin.change_trials import ChangeTrial, ChangeTrials
from roost.coordinator.admin.config import ClusterConfig
from roost.coordinator.admin.former_settings import FormerSettings
from roost.coordinator.admin.pulls import marked
from roost.coordinator.admin.served_edits import check_keeps_a_worker, is_served, refusal_by_all
from roost.coordinator.admin.stored import EntryId, Stored
from roost.coordinator.admin.subscribers import GATEWAY, NAME_GATEWAYS_S, REMEMBER_S, WORKER
from roost.coordinator.admin.uploads import Uploads
from roost.infra.auth.api_keys import new_key
from roost.infra.catalogue_file import truncate_names
from roost.infra.config.codec import entry_to_wire
from roost.infra.telemetry.logs import get_logger
from roost.v1.admin_pb2 import WorkerQuery

CONFIRM_S: Final = 5.0  # how long a write waits for the subscribers
INSPECT_S: Final = 15.0  # for one worker to read a source's metadata
DELETE_S: Final = 30.0  # for a worker to unload a model and delete its files
INSPECTORS: Final = 2  # workers that are asked in turn
_NUMBERS: Final = ("size_bytes", "context_tokens", "converted_bytes")  # among a model's details
_TEXTS: Final = ("file_id", "architecture", "dtype", "unconvertible", *PIN_DETAILS)
TRIALS_FILE: Final = "changes-on-trial.json"
FORMER_FILE: Final = "former-settings.json"
TRIAL_POLL_S: Final = 0.1
MAX_TEXT: Final = 300
MAX_SHARING: Final = 100  # names that an entry remembers

log = get_logger()


class Written(NamedTuple):
    """The result of a write, as in `PutEntryResponse`."""

    entry: ConfigEntry
    secret: str
    warnings: list[str]


class ConfigEditor:
    """Validates and stores changes. Its methods raise InvalidField, EditConflict, NotServedHere and DatabaseUnavailable."""

    def __init__(self, config: ClusterConfig, uploads: Uploads, folder: Path | None) -> None:
        self._config = config
        self._uploads = uploads
        self._trials = ChangeTrials(config.subscribers, folder and folder / TRIALS_FILE)
        self.former = FormerSettings(folder and folder / FORMER_FILE)
        self._undone: dict[str, tuple[ModelChange, ...]] = {}  # why each model's last change has failed
        self._writing = asyncio.Lock()  # a write and its trial go together

    async def watch_trials(self) -> None:
        """Keep undoing the changes that fail, until cancelled."""
        while True:
            await self._trials.wait_for_any()
            await self.settle_trials()
            await asyncio.sleep(TRIAL_POLL_S)

    async def settle_trials(self) -> None:
        """Undo in the database each change with which a worker could not load its model, and forget those that have succeeded."""
        config = self._config
        if not (self._trials and config.is_ready()):
            return
        await config.subscribers.wait_for_workers()
        with suppress(DatabaseUnavailable):  # the next call tries again
            async with self._writing:
                for trial in self._trials.failed():
                    await self._undo(trial)
                await self._trials.end_succeeded()

    async def _undo(self, trial: ChangeTrial) -> None:
        config, failed = self._config, self._config.stored.entries.get(trial.which)

        def decide(stored: Stored) -> ConfigEntry | None:
            return trial.previous if (current := stored.entries.get(trial.which)) == failed else current

        if (0 if failed is None else failed.revision) == trial.revision:  # otherwise a restore or another coordinator has replaced it
            changes = config.with_verdicts(ConfigEntry(MODEL, trial.model)).changes
            await config.write(trial.which, decide)
            self._undone[trial.model] = tuple(each for each in changes if each.stage == FAILED) or self._undone.get(trial.model, ())
            log.warning("model_change_undone", model=trial.model)
            await asyncio.to_thread(self._uploads.release, failed, config.models_in_use())
        await self._trials.end([trial])

    def with_last_failure(self, entry: ConfigEntry) -> ConfigEntry:
        """Add to a model's changes why its last one was undone. Workers forget that as soon as they have the previous entry again."""
        undone = self._undone.get(self._config.model_of(entry.name)) if self._undone and entry.kind == MODEL else None
        if not undone:
            return entry
        changes = (*undone, *(each for each in entry.changes if each.stage != FAILED))
        return replace(entry, changes=changes, details_json=json.dumps(entry.details | {UNDONE: True}))

    async def _write(self, which: EntryId, decide: Callable[[Stored], ConfigEntry | None], *, may_fail: bool = False) -> ConfigEntry | None:
        """Store an entry. Unless it `may_fail`, remember a model's previous one until the workers have tried the change."""
        config = self._config
        if which[0] != MODEL:
            return await config.write(which, decide)
        await self.settle_trials()
        async with self._writing:
            previous, model = self._readable_model(which[1]), config.model_of(which[1])
            written = await config.write(which, decide)
            self._undone.pop(model, None)
            is_removal = written is None and (previous is None or not overrides_model(previous))
            if not (is_removal or may_fail):
                await self._trials.begin(ChangeTrial(model, which[1], 0 if written is None else written.revision, previous))
            if is_removal:
                await self.former.forget(which[1])
            elif previous is not None or (written is not None and overrides_model(written)):
                await self.former.record(which[1], previous.settings if previous else {}, written.settings if written else {})
            return written

    async def put(self, entry: ConfigEntry, *, force: bool = False, is_pending: bool | None = None) -> Written:
        """Create or replace an entry, whose `revision` is that of the one that it replaces.

        Without `force`, a model that workers serve keeps its entry if none of them would serve the new one. `is_pending` marks a model
        whose pull has not finished, and None keeps that mark as it is.
        """
        await self._refresh(entry.kind)
        entry = self._config.rules().normalized(entry)
        if overrides_model(entry):
            return await self._put_override(entry, force=force)
        current = self._readable_model(entry.name) if entry.kind == MODEL else None
        if current is not None and overrides_model(current) and not entry.revision:  # settings may outlive their model
            entry = replace(entry, revision=current.revision)
        return await self._put(entry, force=force, is_pending=is_pending)

    async def _refresh(self, kind: str) -> None:
        await self._config.refresh()
        if kind in (MODEL, GROUP):
            await self._config.subscribers.wait_for_workers()

    def _readable_model(self, name: str) -> ConfigEntry | None:
        stored = self._config.stored
        return None if (MODEL, name) in stored.unreadable else stored.entries.get((MODEL, name))

    async def _put_override(self, entry: ConfigEntry, *, force: bool) -> Written:
        """Store settings over a found model. Those that its names share are kept under one of them, so that each has one value."""
        config = self._config
        await asyncio.to_thread(config.rules().check_put, config.stored, entry)
        holders = config.settings_holders()
        holder_name = holders.get(entry.name, entry.name)
        holder = self._readable_model(holder_name) or ConfigEntry(MODEL, holder_name)
        own, shared = split(pruned(entry.settings))
        holders_own, shared_before = split(holder.settings)
        sharing = sorted(name for name, each in holders.items() if each == holder_name)
        if holder_name == entry.name:
            written = await self._store_override(entry, own | shared, sharing, force=force)
        else:
            of_holder = None
            if shared != shared_before:
                holder = replace(holder, updated_by=entry.updated_by)
                of_holder = await self._store_override(holder, holders_own | shared, sharing, force=force)
            of_name = await self._store_override(entry, own, [], force=force)
            written = of_name if own or of_holder is None else of_holder
        others = sorted(config.rules().known.intersection([holder_name, *sharing]) - {entry.name})
        if others and {**shared, "variants": None} != {**shared_before, "variants": None}:
            written.warnings.append(f"These names share the loaded model, so they change too: {', '.join(truncate_names(others))}.")
        return written

    async def _store_override(self, entry: ConfigEntry, settings: dict[str, Any], sharing: list[str], *, force: bool) -> Written:
        """Write an entry with these settings, or delete it if there are none. `sharing` has the other names that they apply to."""
        if not settings:
            warnings = await self.delete((MODEL, entry.name), entry.revision) if entry.revision else []
            return Written(ConfigEntry(MODEL, entry.name, origin=FOUND, changes=self._config.with_verdicts(entry).changes), "", warnings)
        details = {SHARED_WITH: sharing[:MAX_SHARING]} if sharing else {}
        entry = replace(entry, settings_json=json.dumps(settings, ensure_ascii=False), details_json=json.dumps(details))
        return await self._put(entry, force=force)

    async def _put(self, entry: ConfigEntry, *, force: bool, is_pending: bool | None = None) -> Written:
        config, which, secret = self._config, (entry.kind, entry.name), ""
        warnings: list[str] = []
        rules, checked = config.rules(), config.stored
        current = checked.entries.get(which)
        entry = replace(entry, updated_at=time.time())
        spec = await asyncio.to_thread(rules.check_put, checked, entry)
        warnings += await asyncio.to_thread(rules.warnings, checked, entry)
        if (
            current is not None
            and current.details
            and not overrides_model(entry)
            and (entry.kind == KEY or current.settings.get("source") == entry.settings.get("source"))
        ):
            entry = replace(entry, details_json=current.details_json)
        elif entry.kind == KEY:
            secret, details_json = new_key()
            entry = replace(entry, details_json=details_json)
        elif spec is not None and is_fetched(spec.source):
            entry = replace(entry, details_json=_with_earlier_pin(await self.inspect(spec.source, warnings), checked))
        entry = marked(entry, is_pending=is_pending)

        is_in_use = overrides_model(entry) if current is None else is_served(config.subscribers, current)
        is_guarded = is_in_use and not force
        if is_guarded:
            await check_keeps_a_worker(config.subscribers, entry)
        is_for_other_workers = is_in_use and force and await self._is_refused(entry, current)

        def decide(stored: Stored) -> ConfigEntry:
            if stored is not checked:
                rules.check_put(stored, entry)
            return entry

        stored = await self._write(which, decide, may_fail=is_for_other_workers) or entry
        if is_guarded:
            await self._undo_if_refused(stored, current)
        warnings += await self._distribute(which, current)
        if entry.kind == MODEL:
            new_names = {*(() if spec is None else spec.other_names)} - rules.known
            warnings += await config.wait_first_report(entry.name, new_names | ({entry.name} if current is None else set()))
            stored = await self._with_verdicts(stored)
        return Written(stored, secret, warnings)

    async def _is_refused(self, entry: ConfigEntry, current: ConfigEntry | None) -> bool:
        """Return whether a change needs `force`. The operator then knows that it fails on the present workers, so it is not undone."""
        try:
            if current is None or current.settings_json != entry.settings_json:
                await check_keeps_a_worker(self._config.subscribers, entry)
        except ChangeRefused:
            return True
        return False

    async def _undo_if_refused(self, model: ConfigEntry, previous: ConfigEntry | None) -> None:
        """Put the previous entry back and raise ChangeRefused if every worker has refused a change."""
        config, which = self._config, (model.kind, model.name)
        await config.subscribers.wait_confirmed(WORKER, CONFIRM_S)
        await self._with_verdicts(model)
        if (error := refusal_by_all(config.subscribers, model.name)) is not None:
            await config.write(which, lambda stored: previous if stored.entries.get(which) == model else stored.entries.get(which))
            await self._distribute(which, model)
            raise error

    async def _with_verdicts(self, model: ConfigEntry) -> ConfigEntry:
        """Add which workers can serve a model. For a GGUF file that takes its header, which a worker reads only when it is asked."""
        subscribers = self._config.subscribers
        if "architecture" in model.details:  # a worker's new receipt precedes its answer
            await subscribers.fits(model.name, set(subscribers.with_verdicts(model, subscribers.connected(WORKER)).workers).__contains__)
        return self._config.with_verdicts(replace(model, details_json=json.dumps({"overrides": True})) if overrides_model(model) else model)

    async def delete_files(self, removed: ConfigEntry) -> tuple[int, list[str]]:
        """Have the workers delete what they have downloaded for a removed model. Return the freed bytes, and warnings."""
        subscribers, query = self._config.subscribers, WorkerQuery(delete_files_of=entry_to_wire(removed))
        workers = subscribers.connected(WORKER)
        subscribers.ask_absent_workers(query)
        answers = await asyncio.gather(*(subscribers.ask(each, query, DELETE_S) for each in workers))
        problems = [f"{each.hello.name}: {answer.problem}" for each, answer in zip(workers, answers, strict=True) if answer.problem]
        how_to_free = "On a worker's machine, `roost models files` lists them, and `roost models prune FILE` deletes one."
        warning = f"Some of its files remain ({'; '.join(truncate_names(problems, 5))}). {how_to_free}"
        return sum(answer.freed_bytes for answer in answers), [warning] if problems else []

    async def delete(self, which: EntryId, revision: int) -> list[str]:
        """Remove an entry, and return warnings. Also raises UnknownEntry."""
        await self._refresh(which[0])
        rules, current = self._config.rules(), self._config.stored.entries.get(which)
        is_model = which[0] in (MODEL, GROUP) and which not in self._config.stored.unreadable
        await self._write(which, lambda stored: rules.check_delete(stored, which, revision))
        warnings = await self._distribute(which, current)
        if (
            is_model
            and current is not None
            and not overrides_model(current)
            and (keys := await asyncio.to_thread(_keys_listing, self._config.stored, current))
        ):
            warnings.append(f"These keys still list it: {', '.join(truncate_names(keys))}. Change them with `roost api-keys set`.")
        return warnings

    async def inspect(self, source: str, warnings: list[str]) -> str:
        """Have a worker read the model's details, since workers have the hub's token and the network to reach it."""
        if source.startswith("upload:"):
            await asyncio.to_thread(self._uploads.find, source)
        workers, problem = self._config.subscribers.connected(WORKER), "no worker is connected"
        if not workers and (older := self._config.unsubscribed_workers()):
            problem = f"these workers take no entries, and may need an upgrade: {', '.join(truncate_names(older))}"
        answers = []
        for worker in random.sample(workers, min(INSPECTORS, len(workers))):
            answers.append(answer := await self._config.subscribers.ask(worker, WorkerQuery(source=source), INSPECT_S))
            if not answer.problem:
                found = parse_settings(answer.text)
                numbers = {key: found[key] for key in _NUMBERS if type(found.get(key)) is int and found[key] > 0}
                return json.dumps(numbers | {key: found[key][:MAX_TEXT] for key in _TEXTS if isinstance(found.get(key), str)})
            problem = f"{worker.hello.name}: {answer.problem}"
        if answers and all(answer.is_invalid for answer in answers):
            raise InvalidField("source", answers[0].problem)
        warnings.append(f"The source was not checked, so its first load may fail ({problem}).")
        return "{}"

    async def _distribute(self, which: EntryId, replaced: ConfigEntry | None) -> list[str]:
        """Wait for the subscribers that a change concerns, and return warnings about them."""
        subscribers, role = self._config.subscribers, WORKER if which[0] in (MODEL, GROUP) else GATEWAY
        warnings = []
        if which[0] == MODEL:
            warnings += await asyncio.to_thread(self._uploads.release, replaced, self._config.models_in_use())
        await subscribers.wait_confirmed(role, CONFIRM_S)
        if role == WORKER:
            await self._config.wait_reported(which[1])
        takes_rights = which[0] == KEY and replaced is not None
        warnings += self._unreached(role, NAME_GATEWAYS_S if takes_rights else REMEMBER_S)
        if which[0] == KEY and (open_ones := [each.hello.name for each in subscribers.connected(GATEWAY) if each.hello.is_open]):
            names = ", ".join(truncate_names(sorted(open_ones)))
            where = f" by these gateways: {names}" if len(subscribers.connected(GATEWAY)) > 1 else ""
            warnings.append(f"Callers without a key are still served{where}. See --require-keys.")
        return warnings

    async def settle(self) -> list[str]:
        """Wait until the subscribers have a restored or accepted database, and return warnings about them and about it."""
        config = self._config
        await asyncio.to_thread(self._uploads.release, None, config.models_in_use())
        await asyncio.gather(*(config.subscribers.wait_confirmed(role, CONFIRM_S) for role in (WORKER, GATEWAY)))
        missing = await asyncio.to_thread(self._uploads.warnings, config.models_in_use())
        return [*missing, *config.warnings(), *self._unreached(WORKER, REMEMBER_S), *self._unreached(GATEWAY, NAME_GATEWAYS_S)]

    def _unreached(self, role: str, within_s: float) -> list[str]:
        subscribers, behind, unsaved = self._config.subscribers, [], []
        for each in subscribers.listed(within_s):
            if each.hello.role != role:
                continue
            if subscribers.is_refusing(each):
                behind.append(f"{each.hello.name} (follows another database)")
            elif subscribers.is_behind(each):
                behind.append(each.hello.name if each.left_at is None else f"{each.hello.name} (disconnected)")
            elif each.problem:
                unsaved.append(f"{each.hello.name} ({each.problem})")
        sentences = (("do not have the change yet", behind), ("may lose the change at a restart", unsaved))
        return [f"These {role}s {what}: {', '.join(truncate_names(names))}." for what, names in sentences if names]


def _with_earlier_pin(details_json: str, stored: Stored) -> str:
    """Give a model the revision of any other that has the same hub file, since workers keep one copy of it."""
    details = json.loads(details_json)
    if name := details.get(HUB_NAME):
        others = (each.details for each in stored.of_kind(MODEL) if name in each.details_json)
        earlier = next((each for each in others if each.get(HUB_NAME) == name), details)
        details |= {key: earlier[key] for key in (*PIN_DETAILS, *_NUMBERS) if key in earlier}
    return json.dumps(details)


def _keys_listing(stored: Stored, model: ConfigEntry) -> list[str]:
    """Return the keys that list a model or group, by its name or an alias."""

    def listed(entry: ConfigEntry, setting: str) -> set[str]:
        return set(map(str, names)) if isinstance(names := entry.settings.get(setting), list) else set()

    names = {model.name} | listed(model, "aliases")
    return sorted(key.name for key in stored.of_kind(KEY) if names & listed(key, "models"))
