"""Send snapshots of the configuration to workers and gateways, track what each has confirmed, and ask workers questions."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from roost.cluster.config_entries import FAILED, WAITING, ConfigEntry, ModelChange
from roost.cluster.errors import InvalidField, NoCapacity, NotAllowed
from roost.cluster.lineage import Lineage
from roost.cluster.values import attributes
from roost.coordinator.admin.turns import next_turn
from roost.coordinator.admin.withdrawn_entries import WithdrawnEntries
from roost.infra.auth.callers import caller, check_worker_identity
from roost.infra.auth.roles import Role
from roost.infra.config.codec import change_from_wire
from roost.infra.rpc.streams import Write
from roost.v1 import admin_pb2
from roost.v1.admin_pb2 import WatchConfigRequest, WatchConfigResponse, WorkerAnswer, WorkerQuery

WORKER, GATEWAY = Role.WORKER.value, Role.GATEWAY.value
REMEMBER_S: Final = 3600.0  # how long a subscriber that has disconnected is listed
NAME_GATEWAYS_S: Final = 86_400.0  # how long a revocation names a gateway that has disconnected
RECONNECT_S: Final = 2.0  # for gateways and workers to find a new leader
MAX_SUBSCRIBERS: Final = 50_000
MAX_LISTED_CHANGES: Final = 5000
MAX_DEFERRED: Final = 100
MAX_NAME: Final = 300
FIT_S: Final = 10.0  # a worker may have to read the model's header from its source
MAX_FITS: Final = 50  # workers that are asked, and so may all call the hub at once


class _Part(NamedTuple):
    """One role's entries, and the serial number of the snapshot in which they last changed."""

    entries: Sequence[ConfigEntry]
    changed_in: int
    encoded: admin_pb2.ConfigSnapshot


@dataclass(eq=False, slots=True)
class ConfigSubscriber:
    """A worker or gateway, and what it has confirmed. `follows` is the database of its copy, and `problem` says why that is not saved."""

    hello: admin_pb2.Subscriber
    follows: Lineage
    serial: int = 0
    revision: int = 0
    problem: str = ""
    refusals: Mapping[str, str] = field(default_factory=dict)
    standby: Mapping[str, str] = field(default_factory=dict)  # apart from refusals, since a change may hand a server over
    changes: Mapping[str, ModelChange] = field(default_factory=dict)  # by model
    digests: Mapping[str, str] = field(default_factory=dict)  # of those changes' entries that are in its own file
    turns: set[str] = field(default_factory=set)  # the models for which it has a turn, but still reports waiting
    revoked_keys: frozenset[bytes] = frozenset()  # as in ConfigReceipt
    left_at: float | None = None
    outbox: list[WatchConfigResponse] = field(default_factory=list)
    answers: dict[int, asyncio.Future[WorkerAnswer]] = field(default_factory=dict)
    has_news: asyncio.Event = field(default_factory=asyncio.Event)


class Subscribers:
    """The streams of `Admin.WatchConfig`. A slow subscriber skips snapshots, and gets only the latest."""

    def __init__(self, *, is_one_machine: bool = False) -> None:
        self.is_one_machine = is_one_machine
        self.has_had_keys = False  # for the snapshots
        self._all: dict[tuple[str, str], ConfigSubscriber] = {}
        self._parts: dict[str, _Part] = {}
        self._deferred: dict[str, list[WorkerQuery]] = {}  # by worker
        self._changing: set[ConfigSubscriber] = set()  # the connected workers that have changes
        self._withdrawn = WithdrawnEntries(self._give_turn)
        self.has_new_gateway = asyncio.Event()
        self.has_revoked_keys = asyncio.Event()
        self._serial = 0
        self._lineage = Lineage()
        self._reconnected_by = 0.0
        self._workers_known_at = 0.0
        self._query_ids = itertools.count(1)
        self._confirmed = asyncio.Event()

    def publish(self, lineage: Lineage, by_role: Mapping[str, Sequence[ConfigEntry]]) -> None:
        """Send a new snapshot, unless nothing has changed."""
        changed = {role: entries for role, entries in by_role.items() if role not in self._parts or self._parts[role].entries != entries}
        if not changed and lineage == self._lineage:
            return
        self._serial, self._lineage = self._serial + 1, lineage
        for role, entries in changed.items():
            encoded = admin_pb2.ConfigSnapshot()
            for each in entries:
                encoded.entries.add(**attributes(each, "kind", "name", "settings_json", "details_json", "revision"))
            self._parts[role] = _Part(entries, self._serial, encoded)
        self.resume()

    def recall(self, last_seen: Mapping[str, tuple[int, float]]) -> None:
        """List the gateways of earlier leaders as disconnected, given each one's revision and the Unix time at which it was seen."""
        now = time.monotonic()
        if self._lineage.revision and not self.is_one_machine:
            self._workers_known_at = now + RECONNECT_S
        for name, (revision, seen_at) in last_seen.items():
            if (known := self._all.get((GATEWAY, name))) is None or known.left_at is not None:
                serial = self._serial if revision == self._lineage.revision else 0
                hello, left_at = admin_pb2.Subscriber(role=GATEWAY, name=name), now - max(0.0, time.time() - seen_at)
                self._all[GATEWAY, name] = ConfigSubscriber(hello, Lineage(), serial, revision, left_at=left_at)
                self._reconnected_by = now + RECONNECT_S

    def is_refusing(self, subscriber: ConfigSubscriber) -> bool:
        """Return whether the subscriber keeps its copy of another database, or of a later revision."""
        return not self._lineage.continues(subscriber.follows)

    def witness_of_wrong_database(self) -> ConfigSubscriber | None:
        """Return a connected subscriber whose copy shows that the database is new in place of another, or has lost changes.

        A stray subscriber of another cluster, or any worker, must not be able to block a revocation.
        """
        if self._lineage.revision == 0:
            return next(filter(self.is_refusing, (*self.connected(GATEWAY), *self.connected(WORKER))), None)
        return next((each for each in self.connected(GATEWAY) if self._lineage.is_older_copy_of(each.follows)), None)

    def connected(self, role: str) -> list[ConfigSubscriber]:
        """Return the subscribers of a role that are connected."""
        return [each for each in self._all.values() if each.hello.role == role and each.left_at is None]

    def is_behind(self, subscriber: ConfigSubscriber) -> bool:
        """Return whether the subscriber lacks a change of its role's entries."""
        return (part := self._parts.get(subscriber.hello.role)) is not None and subscriber.serial < part.changed_in

    def listed(self, within_s: float = REMEMBER_S) -> list[ConfigSubscriber]:
        """Return the subscribers that are connected or were so `within_s`, sorted by role and name."""
        now, kept_s = time.monotonic(), {WORKER: REMEMBER_S, GATEWAY: NAME_GATEWAYS_S}
        self._all = {key: each for key, each in self._all.items() if each.left_at is None or each.left_at > now - kept_s[key[0]]}
        return [each for _, each in sorted(self._all.items()) if each.left_at is None or each.left_at > now - within_s]

    async def wait_confirmed(self, role: str, timeout_s: float) -> None:
        """Wait until the connected subscribers of a role have its entries, or for `timeout_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while role == GATEWAY and time.monotonic() < self._reconnected_by and self._misses_gateway():  # noqa: ASYNC110
                    await asyncio.sleep(RECONNECT_S / 100)
                waiting = self.connected(role)
                while waiting:
                    if waiting[-1].left_at is None and self.is_behind(waiting[-1]) and not self.is_refusing(waiting[-1]):
                        await self._confirmed.wait()
                    else:
                        waiting.pop()

    async def wait_for_workers(self) -> None:
        """Wait until the workers of an earlier leader have had time to connect. No list of them is stored."""
        if (left_s := self._workers_known_at - time.monotonic()) > 0:
            await asyncio.sleep(left_s)

    def _misses_gateway(self) -> bool:
        return any(each.left_at is not None and each.hello.role == GATEWAY for each in self._all.values())

    def with_verdicts(self, entry: ConfigEntry, workers: Sequence[ConfigSubscriber]) -> ConfigEntry:
        """Return a model with the `workers` that can serve it, why the others cannot, and how far each is with its last change."""
        refusals = {each.hello.name: why for each in workers if (why := each.refusals.get(entry.name))}
        refusals |= {each.hello.name: "it has not confirmed the last change yet" for each in workers if self.is_behind(each)}
        refusals |= {each.hello.name: "it follows another database" for each in workers if self.is_refusing(each)}
        standby = {each.hello.name: why for each in workers if each.hello.name not in refusals and (why := each.standby.get(entry.name))}
        refusals |= standby
        serving = tuple(sorted(each.hello.name for each in workers if each.hello.name not in refusals))
        changes = sorted((each.changes[entry.name] for each in self._changing if entry.name in each.changes), key=lambda each: each.worker)
        return replace(entry, workers=serving, refusals=refusals, changes=tuple(changes), standby=tuple(sorted(standby)))

    def changes(self) -> list[admin_pb2.ModelChange]:
        """Return the stage of each change that has not succeeded yet."""
        stages = sorted((model, each.hello.name, change.stage) for each in self._changing for model, change in each.changes.items())
        return [admin_pb2.ModelChange(model=model, worker=worker, stage=stage) for model, worker, stage in stages[:MAX_LISTED_CHANGES]]

    async def ask(self, worker: ConfigSubscriber, query: WorkerQuery, timeout_s: float) -> WorkerAnswer:
        """Return a worker's answer, or one that says that there was none."""
        number = next(self._query_ids)
        answer = worker.answers[number] = asyncio.get_running_loop().create_future()
        worker.outbox.append(WatchConfigResponse(query=query))
        worker.outbox[-1].query.id = number
        worker.has_news.set()
        try:
            await asyncio.wait({answer}, timeout=timeout_s)
            return answer.result() if answer.done() else WorkerAnswer(problem=f"it did not answer within {timeout_s:g} s")
        finally:
            del worker.answers[number]

    def ask_absent_workers(self, query: WorkerQuery) -> None:
        """Send a query to each worker that has lately left, once it is back and has the current entries. Its answer is ignored."""
        absent = [each.hello.name for each in self.listed() if each.hello.role == WORKER and each.left_at is not None]
        self._deferred = {name: [*self._deferred.get(name, ()), query][-MAX_DEFERRED:] for name in absent} | {
            name: queries for name, queries in self._deferred.items() if name not in absent and (WORKER, name) in self._all
        }

    async def fits(self, model: str, is_chosen: Callable[[str], bool]) -> list[admin_pb2.ModelFit]:
        """Ask the first MAX_FITS of the connected workers whose names are chosen how a model fits their memory."""
        workers = sorted((each for each in self.connected(WORKER) if is_chosen(each.hello.name)), key=lambda each: each.hello.name)

        async def fit_on(worker: ConfigSubscriber) -> admin_pb2.ModelFit:
            answer = await self.ask(worker, WorkerQuery(fit_of=model), FIT_S)
            fit = answer.fit if answer.HasField("fit") else admin_pb2.ModelFit(problem="it did not report in time")
            fit.worker = worker.hello.name
            return fit

        return await asyncio.gather(*map(fit_on, workers[:MAX_FITS]))

    async def serve(
        self, messages: AsyncIterator[WatchConfigRequest], write: Write[WatchConfigResponse], is_ready: Callable[[], bool]
    ) -> None:
        """Serve one stream until the subscriber ends it. No snapshot is sent unless `is_ready`. Raises InvalidField, NotAllowed."""
        hello = (await anext(messages, WatchConfigRequest())).hello
        subscriber = self._register(hello)
        sent: dict[int, Lineage] = {}  # the databases of the unconfirmed snapshots, by serial number
        try:
            async with asyncio.TaskGroup() as tasks:
                sending = tasks.create_task(self._send(subscriber, write, is_ready, sent))
                async for message in messages:
                    if message.HasField("answer") and (waiter := subscriber.answers.get(message.answer.id)) and not waiter.done():
                        waiter.set_result(message.answer)
                    elif message.HasField("receipt") and (serial := message.receipt.serial) in sent:
                        if hello.role == GATEWAY and not subscriber.serial:
                            self.has_new_gateway.set()
                        subscriber.serial, subscriber.follows, subscriber.revision = serial, sent[serial], sent[serial].revision
                        subscriber.refusals, subscriber.problem = dict(message.receipt.refusals), message.receipt.problem[:1000]
                        subscriber.standby = dict(message.receipt.standby)
                        hello.presets[:] = message.receipt.presets
                        self._set_changes(subscriber, message.receipt.changes)
                        for older in [each for each in sent if each < serial]:
                            del sent[older]
                        self._set_revoked_keys(subscriber, message.receipt.revoked_keys)
                        self._send_deferred(subscriber)
                        self._wake()
                sending.cancel()
        finally:
            subscriber.left_at = time.monotonic()
            self._set_changes(subscriber, ())
            self._wake()

    def _set_revoked_keys(self, subscriber: ConfigSubscriber, digests: Sequence[bytes]) -> None:
        if subscriber.hello.role == GATEWAY:
            subscriber.revoked_keys = frozenset(digests)
            if digests:
                self.has_revoked_keys.set()

    def _send_deferred(self, subscriber: ConfigSubscriber) -> None:
        if subscriber.hello.role == WORKER and (queries := self._deferred.pop(subscriber.hello.name, ())):
            subscriber.outbox += [WatchConfigResponse(query=each) for each in queries]
            subscriber.has_news.set()

    def _set_changes(self, worker: ConfigSubscriber, reported: Sequence[admin_pb2.ModelChange]) -> None:
        """Record a worker's progress with its changes, and give the turns that this frees."""
        self._set_digests(worker, {each.model: each.entry_digest for each in reported if each.entry_digest})
        before, worker.changes = worker.changes, {each.model: change_from_wire(each, worker.hello.name) for each in reported}
        worker.turns &= {model for model, change in worker.changes.items() if change.stage == WAITING}
        if worker.changes:
            self._changing.add(worker)
        else:
            self._changing.discard(worker)
        for model in {*before, *worker.changes}:
            self._give_turn(model)

    def _set_digests(self, worker: ConfigSubscriber, digests: Mapping[str, str]) -> None:
        for model, digest in worker.digests.items():
            if digests.get(model) != digest and worker.changes[model].stage == FAILED and worker.left_at is None:
                self._withdrawn.add(model, digest, worker.hello.name)
        for model, digest in digests.items():
            self._withdrawn.see(model, digest, worker.hello.name)
        worker.digests = digests

    def _give_turn(self, model: str) -> None:
        involved = {each.hello.name: each for each in self._changing if model in each.changes}
        granted = [name for name, each in involved.items() if model in each.turns or self.is_behind(each)]
        outdated = [name for name, each in involved.items() if self._withdrawn.has(model, each.digests.get(model, ""))]
        if (name := next_turn([each.changes[model] for each in involved.values()], granted, outdated)) is not None:
            involved[name].turns.add(model)
            involved[name].outbox.append(WatchConfigResponse(turn=model))
            involved[name].has_news.set()

    def _register(self, hello: admin_pb2.Subscriber) -> ConfigSubscriber:
        if hello.role not in (WORKER, GATEWAY) or not (0 < len(hello.name) <= MAX_NAME and hello.name.isprintable()):
            raise InvalidField("hello", "must come first, with the role worker or gateway and a name")
        if (identity := caller.get()) is not None and identity.role not in (Role(hello.role), Role.OPERATOR):
            raise NotAllowed(str(identity), f"receive the configuration of a {hello.role}")
        check_worker_identity(hello.name)
        if len(self._all) >= MAX_SUBSCRIBERS and len(self.listed()) >= MAX_SUBSCRIBERS:
            raise NoCapacity(f"the coordinator has {MAX_SUBSCRIBERS} subscribers", 60.0)
        name = hello.name
        for number in itertools.count(2):  # 2 gateways may have one name, and neither may miss a revocation
            if hello.role == WORKER or (other := self._all.get((hello.role, hello.name))) is None or other.left_at is not None:
                break
            hello.name = f"{name} ({number})"
        subscriber = self._all[hello.role, hello.name] = ConfigSubscriber(
            hello, Lineage(hello.database[:64], hello.revision, has_diverged=hello.has_diverged)
        )
        if hello.role == GATEWAY:
            self.has_new_gateway.set()
        return subscriber

    async def _send(
        self, to: ConfigSubscriber, write: Write[WatchConfigResponse], is_ready: Callable[[], bool], sent: dict[int, Lineage]
    ) -> None:
        serial = 0
        while True:
            to.has_news.clear()
            while to.outbox:
                await write(to.outbox.pop(0))
            if serial < self._serial and is_ready():
                part = self._parts[to.hello.role]
                message = WatchConfigResponse(
                    snapshot=part.encoded if serial < part.changed_in else admin_pb2.ConfigSnapshot(is_unchanged=True)
                )
                serial = message.snapshot.serial = self._serial
                lineage = sent[serial] = self._lineage
                message.snapshot.database, message.snapshot.revision = lineage.identity, lineage.revision
                message.snapshot.gives_turns, message.snapshot.has_had_keys = True, self.has_had_keys
                message.snapshot.replaces.extend(lineage.replaces)
                await write(message)
            await to.has_news.wait()

    def resume(self) -> None:
        """Send what was held back while the configuration was not ready."""
        for subscriber in self._all.values():
            subscriber.has_news.set()

    def _wake(self) -> None:
        self._confirmed.set()
        self._confirmed.clear()
