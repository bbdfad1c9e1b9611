"""Hold the cluster's configuration: read and write the database, and pass every change to the scheduler and the subscribers."""

import asyncio
import json
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Final

lazy from sqlalchemy import Connection

from roost.cluster.config_entries import (
    API,
    BUILT_IN,
    DEFINED_IN,
    FILE,
    FOUND,
    GROUP,
    KEY,
    LISTED_IN,
    MODEL,
    SERVED_FILE,
    TENANT,
    ConfigEntry,
)
from roost.cluster.config_entries import WORKER as FROM_WORKER
from roost.cluster.errors import DatabaseUnavailable, NotServedHere, UnknownWorker
from roost.cluster.lineage import Lineage
from roost.cluster.models.distribution import names_sharing, overrides_model
from roost.cluster.models.overrides import split
from roost.cluster.values import attributes
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, Liveness
from roost.coordinator.admin.last_database import WrongDatabase, read_last, write_last
from roost.coordinator.admin.stored import EntryId, Stored
from roost.coordinator.admin.subscribers import GATEWAY, NAME_GATEWAYS_S, WORKER, ConfigSubscriber, Subscribers
from roost.coordinator.admin.validation import WriteRules
from roost.coordinator.lease.leadership import Leadership
from roost.infra.auth.tenants import Tenants
from roost.infra.catalogue_file import truncate_names
from roost.infra.config.key_history import key_digest
from roost.infra.telemetry.logs import get_logger
from roost.scheduler_driver.catalogue import SchedulerCatalogue
from roost.v1.admin_pb2 import DescribeModelResponse, WorkerQuery
lazy from roost.coordinator.database import entries, gateways  # SQLAlchemy takes 0.2 s to import
lazy from roost.coordinator.database.backup import Restored, restore
lazy from roost.coordinator.database.connection import Database
lazy from roost.coordinator.database.entries import read_lineage, take_place_of
lazy from roost.coordinator.database.gateways import remember

POLL_S: Final = 0.5  # for the writes of other coordinators, and the database's return
ALONE_POLL_S: Final = 5.0  # only for a database that is restored, or fails
REPORT_S: Final = 0.5
FIRST_REPORT_S: Final = 10.0
DESCRIBE_S: Final = 2.0
REMEMBER_EVERY_S: Final = 60.0
_EMPTY: Final = Stored(Lineage(), "", {})


log = get_logger()


class ClusterConfig:
    """The entries of the coordinator's files and of its `database`, if it has one. `problem` says why that cannot be used at present.

    A database that does not continue the one last used with the state `folder` counts as unavailable.
    """

    def __init__(  # noqa: PLR0913 - the parts of a coordinator
        self,
        database: Database | None,
        folder: Path | None,
        catalogue: SchedulerCatalogue,
        tenants: Tenants,
        view: ClusterView,
        leadership: Leadership,
        *,
        is_one_machine: bool = False,
    ) -> None:
        self.subscribers = Subscribers(is_one_machine=is_one_machine)
        self.problem = ""
        self.stored = _EMPTY
        self.optional_database = database
        self._folder = folder
        self._last = read_last(folder)
        self._found = _EMPTY  # the last read, which may be of a wrong database
        self._catalogue = catalogue
        self._tenants = tenants
        self._view = view
        self._leadership = leadership
        self._in_file: dict[EntryId, ConfigEntry] = {}
        self._is_current = database is None  # the database has been read since this coordinator became the leader
        self._accessing = asyncio.Lock()  # results are applied in the order of their transactions
        self._revoking = asyncio.Lock()
        self._revoked_again: list[str] = []  # on a gateway's word, since the last restore
        catalogue.watch(self._file_reloaded)
        self._file_reloaded()

    @property
    def database(self) -> Database:
        """The database. Raises NotServedHere if there is none."""
        if self.optional_database is None:
            raise NotServedHere("this coordinator has no database", "start it with --database FILE, or --database postgresql://...")
        return self.optional_database

    def is_ready(self) -> bool:
        """Return whether the entries may be sent. Without the database's, subscribers are better off with their last snapshot."""
        return self._is_current

    async def run(self, *, is_alone: bool = False) -> None:
        """Keep reading the database's changes, until cancelled. `is_alone`: no other coordinator writes to it."""
        if self.optional_database is None:
            return
        if self.database.warning:
            log.warning("database_at_risk", why=self.database.warning)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._remember_gateways())
            tasks.create_task(self._keep_revocations())
            while True:
                with suppress(DatabaseUnavailable):
                    await self.refresh()
                await asyncio.sleep(ALONE_POLL_S if is_alone and not self.problem else POLL_S)

    async def refresh(self) -> None:
        """Read the database if it has changed, and update `problem`. Raises NotServedHere or DatabaseUnavailable."""
        database = self.database
        async with self._accessing:
            was_leading = self._leadership.is_leading
            self._is_current &= was_leading
            try:
                self._found = await database.run(partial(entries.read, known=self._found))
                _check_continues(self._found.lineage, self._last)
                await self._apply(self._found)
                if was_leading and not self._is_current:
                    self.subscribers.recall(await database.run(gateways.last_seen))
                    self._is_current = True
                    self.subscribers.resume()
            except DatabaseUnavailable as error:
                self._report(str(error))
                raise
            self._report(await database.write_problem())

    def _report(self, problem: str) -> None:
        if problem and not self.problem:
            log.error("database_unavailable", why=problem)
        elif self.problem and not problem:
            log.info("database_available")
        self.problem = problem

    async def transact[T](self, work: Callable[[Connection], T], *, writes: bool = False, **limit: float) -> T:
        """Run `work` like `Database.run`, but only on the right database. Raises NotServedHere or DatabaseUnavailable."""
        database, last = self.database, self._last

        def checked(connection: Connection) -> T:
            _check_continues(read_lineage(connection)[0], last)
            return work(connection)

        try:
            return await database.run(checked, writes=writes, **limit)
        except DatabaseUnavailable as error:
            if writes and not isinstance(error, WrongDatabase):  # `refresh` reports that, unless it concerns only one sender
                self._report(str(error))
            raise

    async def write(self, which: EntryId, decide: Callable[[Stored], ConfigEntry | None]) -> ConfigEntry | None:
        """Store what `decide` makes of the current entries, and return it. Raises its errors, NotServedHere or DatabaseUnavailable."""
        _ = self.database
        async with self._accessing:
            if (witness := self.subscribers.witness_of_wrong_database()) is not None:
                raise WrongDatabase(self.stored.lineage, witness.follows, f"the {witness.hello.role} {witness.hello.name}")
            self._found = await self.transact(partial(entries.write, known=self._found, which=which, decide=decide), writes=True)
            await self._apply(self._found)
            return self.stored.entries.get(which)

    async def accept(self) -> None:
        """Use the database in place of any that this coordinator or its subscribers used. Raises NotServedHere or DatabaseUnavailable."""
        database = self.database
        self._revoked_again.clear()
        await database.run(partial(take_place_of, others=self._followed()), writes=True)
        await self.refresh()

    async def restore(self, file: IO[bytes]) -> Restored:
        """Replace the database's content with a backup, and accept it. Also raises InvalidField."""
        database = self.database
        self._revoked_again.clear()
        restored = await database.rewrite(partial(restore, file=file, in_place_of=self._followed(), known=self.stored))
        with suppress(DatabaseUnavailable):  # the restore has happened all the same
            await self.refresh()
        return restored

    async def remove_revoked_keys(self) -> list[str]:
        """Remove the keys that a restore has brought back and that a gateway knows to be revoked. Return all their names."""
        async with self._revoking:
            digests = {digest for gateway in self.subscribers.connected(GATEWAY) for digest in gateway.revoked_keys}
            revived = [key for key in self.stored.of_kind(KEY) if key_digest(key) in digests] if digests else []
            for key in revived:
                await self.write((KEY, key.name), partial(_unless_same_key, key))
                log.warning("key_revoked_again", key=key.name, why="a gateway saw its revocation, which this database lacked")
                self._revoked_again.append(key.name)
            return list(self._revoked_again)

    async def _keep_revocations(self) -> None:
        """Take the revocations of gateways that connect after a restore."""
        while True:
            await self.subscribers.has_revoked_keys.wait()
            self.subscribers.has_revoked_keys.clear()
            try:
                await self.remove_revoked_keys()
            except DatabaseUnavailable:
                await asyncio.sleep(ALONE_POLL_S)
                self.subscribers.has_revoked_keys.set()

    def _followed(self) -> list[Lineage]:
        return [self._last, *(each.follows for each in self.subscribers.listed())]

    async def _remember_gateways(self) -> None:
        """Store the connected gateways' names, for whichever coordinator leads next."""
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self.subscribers.has_new_gateway.wait(), REMEMBER_EVERY_S)
            self.subscribers.has_new_gateway.clear()
            revisions, now = {each.hello.name: each.revision for each in self.subscribers.connected(GATEWAY)}, time.time()
            with suppress(DatabaseUnavailable):
                if revisions:
                    await self.transact(partial(remember, revisions=revisions, now=now, forget_before=now - NAME_GATEWAYS_S), writes=True)

    def warnings(self) -> list[str]:
        """Return what is wrong with the database, although it can be used."""
        unreadable = [
            f"The {kind} {name!r} is ignored, so replace or remove it: {why}" for (kind, name), why in self.stored.unreadable.items()
        ]
        if self.optional_database is not None and self.optional_database.warning:
            return [self.optional_database.warning, *unreadable[:20]]
        return unreadable[:20]

    def models_in_use(self) -> list[ConfigEntry]:
        """Return the models of the database and of the coordinator's file."""
        return [*self.stored.of_kind(MODEL), *(entry for entry in self._in_file.values() if entry.kind == MODEL)]

    def unsubscribed_workers(self) -> list[str]:
        """Return the live workers that do not receive the configuration."""
        subscribed = {each.hello.name for each in self.subscribers.connected(WORKER)}
        return [name for name, entry in self._view.entries.items() if entry.liveness is Liveness.LIVE and name not in subscribed]

    async def wait_reported(self, name: str) -> None:
        """Wait briefly until the scheduler knows a model on exactly the workers that serve it. Their reports take another stream."""
        is_found = (model := self._view.model(name)) is not None and (model.is_found or model.is_builtin)
        is_wanted = is_found or any(entry.name == name for entry in self.stored.of_kind(MODEL, GROUP))
        with suppress(TimeoutError):
            async with asyncio.timeout(REPORT_S):
                for worker in self.subscribers.connected(WORKER):
                    while not self._is_reported(worker, name, is_wanted=is_wanted):  # noqa: ASYNC110 - the view has no event for this
                        await asyncio.sleep(REPORT_S / 100)

    async def wait_first_report(self, model: str, names: Collection[str]) -> list[str]:
        """Wait until the scheduler knows a model's new names, since a request would fail before. Return warnings."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_REPORT_S):
                while self._awaits_first_report(model, names):  # noqa: ASYNC110 - as above
                    await asyncio.sleep(REPORT_S / 100)
                return []
        return [f"Requests for {', '.join(truncate_names(sorted(names)))} may fail until the workers have reported the change."]

    def _awaits_first_report(self, model: str, names: Collection[str]) -> bool:
        """Return whether workers have accepted a stored model, and the scheduler knows one of the names on none of them."""
        entry = self.stored.entries.get((MODEL, model))
        if entry is None or (MODEL, model) in self.stored.unreadable or overrides_model(entry):
            return False
        accepting = self.subscribers.with_verdicts(entry, self.subscribers.connected(WORKER)).workers
        live = [each for each in accepting if each in self._view.entries and self._view.entry(each).liveness is Liveness.LIVE]
        return bool(live) and not all(any(self.is_offered(self._view.resolve_alias(name), each) for each in live) for name in names)

    def _is_reported(self, worker: ConfigSubscriber, name: str, *, is_wanted: bool) -> bool:
        try:
            is_offered = self._view.model_on(self._view.entry(worker.hello.name), name) is not None
        except UnknownWorker:
            return True
        return name in worker.refusals or name in worker.standby or is_offered == is_wanted

    def is_offered(self, name: str, worker: str) -> bool:
        """Return whether a worker's report lists a model."""
        try:
            return self._view.model_on(self._view.entry(worker), name) is not None
        except UnknownWorker:
            return False

    def model_of(self, name: str) -> str:
        """Return the model that an alias or a variant stands for, and any other name unchanged."""
        model = self._view.model(name := self._view.resolve_alias(name))
        return model.base if model is not None and model.is_variant else name

    def with_verdicts(self, entry: ConfigEntry) -> ConfigEntry:
        """Return a model's entry with the workers that can serve it, and how far they are with its last change."""
        workers = self.subscribers.connected(WORKER)
        changes = self.subscribers.with_verdicts(replace(entry, name=self.model_of(entry.name)), workers).changes
        return replace(self.subscribers.with_verdicts(entry, workers), changes=changes)

    async def describe(self, name: str) -> DescribeModelResponse:
        """Ask a worker that has a model, and if possible has it loaded, for its file and settings."""
        model = self.model_of(name)
        holders = self._view.residency().get(model)
        loaded = () if holders is None else holders.ready_on
        workers = [each for each in self.subscribers.connected(WORKER) if self.is_offered(model, each.hello.name)]
        workers.sort(key=lambda each: each.hello.name not in loaded)
        if not workers:
            return DescribeModelResponse()
        return (await self.subscribers.ask(workers[0], WorkerQuery(description_of=name), DESCRIBE_S)).description

    def _configured(self) -> dict[str, CatalogueModel]:
        """Return the scheduler's models, without removed ones that are still in memory."""
        return {name: model for name, model in self._view.catalogue().items() if model.engine}

    def rules(self) -> WriteRules:
        """Return what a write must agree with."""
        known = frozenset(name for model in self._configured().values() for name in (model.name, *model.aliases))
        file = self._catalogue.file
        read_only = {*self._in_file, *((TENANT, name) for name in self._tenants.from_file)}
        found = {spec.name for spec in (() if file.is_builtin else file.own) if spec.is_found}  # those of a folder are not distributed
        is_trusted = any(worker.hello.is_trusting for worker in self.subscribers.connected(WORKER))
        movable = [each for each in self._in_file.values() if LISTED_IN in each.details]
        return WriteRules(file.overlay, read_only, known | file.own.all_names, is_trusted, time.time(), found, str(file.path), movable)

    def listing(self, kind: str) -> list[ConfigEntry]:
        """Return the entries of a kind from all origins, sorted by name. Raises DatabaseUnavailable if they have never been read."""
        if self.stored is _EMPTY and self.optional_database is not None:
            raise DatabaseUnavailable(self.problem or "the database has not been read yet")
        by_name: dict[str, ConfigEntry] = {}
        for entry in (each for each in self._by_precedence(kind) if each.kind == kind):
            lies_over = entry.origin == API and (kind, entry.name) not in self.stored.unreadable and overrides_model(entry)
            below = by_name.get(entry.name, entry)
            by_name[entry.name] = replace(entry, details_json=json.dumps(below.details | {"overrides": True})) if lies_over else entry
        holders = self.settings_holders() if kind == MODEL else {}
        return [self._with_shared_settings(by_name[name], holders.get(name, "")) for name in sorted(by_name)]

    def _with_shared_settings(self, entry: ConfigEntry, holder: str) -> ConfigEntry:
        """Add to a found model's name the settings that are kept under another, since they apply to it too."""
        base = self.stored.entries.get((MODEL, holder))
        if base is None or (MODEL, base.name) in self.stored.unreadable or not overrides_model(base):
            return entry
        return replace(entry, settings_json=json.dumps(split(base.settings)[1] | entry.settings))

    def settings_holders(self) -> dict[str, str]:
        """Map each name of a found model to the entry with its shared settings, if that has another name.

        That is the model's first name. If the name has gone from its store since the settings were made, it is still that one.
        """
        models = {name: model for name, model in self._configured().items() if model.is_found or model.is_builtin}
        former = [entry for entry in self.stored.of_kind(MODEL) if entry.name not in models or models[entry.name].is_variant]
        outlived = {name: entry.name for entry in former for name in names_sharing(entry)}
        first_names = {name: model.base if model.is_variant else name for name, model in models.items()}
        holders = {name: outlived.get(first, first) for name, first in first_names.items()}
        return {name: holder for name, holder in holders.items() if holder != name}

    def _by_precedence(self, kind: str) -> Iterator[ConfigEntry]:
        if kind in (MODEL, GROUP):
            file = self._catalogue.file
            for name, model in self._configured().items():
                origin = FILE if file.own.resolve_alias(name) in file.own else FROM_WORKER
                if model.is_builtin or model.is_found:
                    origin = BUILT_IN if model.is_builtin else FOUND
                details = attributes(model, "size_bytes", "context_tokens", "file_bytes")
                if model.is_variant:
                    details["variant_of"] = model.base
                yield ConfigEntry(MODEL if model.group is None else GROUP, name, details_json=json.dumps(details), origin=origin)
        yield from self.stored.entries.values()
        yield from self._in_file.values()
        for name, limits in self._tenants.from_file.items():
            yield ConfigEntry(TENANT, name, json.dumps(limits._asdict()), origin=FILE)

    def _file_reloaded(self) -> None:
        file = self._catalogue.file
        tables = {} if file.is_builtin else file.own.tables
        is_served_file = self.subscribers.is_one_machine and file.path is not None and file.path.name == SERVED_FILE
        self._in_file = {}
        for which, table in tables.items():
            is_movable = is_served_file and str(table.get("source")).startswith("hf:")
            details = {LISTED_IN if is_movable else DEFINED_IN: str(file.path)}
            self._in_file[which] = ConfigEntry(*which, json.dumps(table), json.dumps(details), origin=FILE)
        self._publish()

    async def _apply(self, stored: Stored) -> None:
        before, self.stored = self.stored, stored
        if stored is before:
            return
        if (models := stored.of_kind(MODEL, GROUP)) != before.of_kind(MODEL, GROUP):
            self._catalogue.distribute(models)
        if (tenants := stored.of_kind(TENANT)) != before.of_kind(TENANT):
            self._tenants.distribute({entry.name: entry.settings for entry in tenants})
        for kind, name in stored.unreadable.keys() - before.unreadable.keys():
            log.warning("entry_ignored", kind=kind, name=name, why=stored.unreadable[kind, name])
        self._publish()
        if stored.revision and stored.lineage[:2] != self._last[:2]:
            self._last = stored.lineage
            await asyncio.to_thread(write_last, self._folder, stored.lineage)

    def _publish(self) -> None:
        in_file = {name for _, name in self._in_file}
        models = [*self._in_file.values(), *(entry for entry in self.stored.of_kind(MODEL, GROUP) if entry.name not in in_file)]
        self.subscribers.has_had_keys = self.stored.has_had_keys
        self.subscribers.publish(self.stored.lineage, {WORKER: models, GATEWAY: self.stored.of_kind(KEY, TENANT)})


def _unless_same_key(revoked: ConfigEntry, stored: Stored) -> ConfigEntry | None:
    """Return the key that has taken a revoked key's name meanwhile, or None."""
    present = stored.entries.get((KEY, revoked.name))
    return None if present is None or key_digest(present) == key_digest(revoked) else present


def _check_continues(found: Lineage, last: Lineage) -> None:
    if not found.includes(last):
        raise WrongDatabase(found, last)
