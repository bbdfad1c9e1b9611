"""Let a model serve only with the weights that its name has in the cluster. The rules are in `roost.cluster.models.weights`."""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.cluster.models.hub_pin import HubPin
from roost.cluster.models.sources import hub_file, is_fetched, is_hub_repository
from roost.cluster.models.weights import LocalWeights, WeightsId, WeightsRecord, WeightsVerdict, entry_digest, judge
from roost.cluster.replica import Replica
from roost.infra.telemetry.logs import get_logger
from roost.infra.versioned_rows import VersionedRows
from roost.infra.weights_ledger import WeightsLedger
from roost.worker.model_files.store.paths import has_files
from roost.worker.model_files.weights_reader import WeightsReader, downloads_itself, named_path
from roost.worker.recipes.entry_changes import ChangeStage, EntryChanges
from roost.worker.recipes.model_recipes import ModelRecipes

RECENT_S: Final = 0.5  # requests that arrive together share one look at the cluster's records

log = get_logger()


class WeightsCluster(Protocol):
    """The other processes that keep records."""

    async def refresh(self) -> None:
        """Merge their records into the worker's ledger, as far as they respond."""

    async def propose(self, record: WeightsRecord) -> None:
        """Offer a record. Afterwards, the ledger has this one or a better one."""

    def current_entry(self, name: str) -> ModelSpec | None:
        """Return a model's entry if the worker knows that the coordinator has the same one now."""


def has_weights(entry: ModelSpec) -> bool:
    """Return whether the worker can tell a model's weights. It cannot for a server that it only calls."""
    return has_files(entry) or downloads_itself(entry) or named_path(entry) is not None


class WeightsGuard:
    """Checks each model before and after its load. `file` keeps what the worker has had under each name, so that it can tell an edit."""

    def __init__(  # noqa: PLR0913
        self,
        worker: str,
        ledger: WeightsLedger,
        cluster: WeightsCluster,
        reader: WeightsReader,
        *,
        recipes: ModelRecipes,
        changes: EntryChanges,
        file: Path | None,
    ) -> None:
        self._worker = worker
        self._ledger = ledger
        self._cluster = cluster
        self._reader = reader
        self._recipes = recipes
        self._changes = changes
        self._rows = VersionedRows(file)
        self._known: dict[str, LocalWeights] = {}
        for row in self._rows.read():
            with suppress(ValueError, TypeError):
                name, entry, weights = row
                self._known[name] = LocalWeights(entry, weights and WeightsId(*weights))
        self._loaded: dict[Replica, WeightsId] = {}  # an adapter counts as a first replica
        self._refreshing = asyncio.Lock()
        self._refreshed_at: float | None = None

    @property
    def has_models(self) -> bool:
        """Whether the worker has had any model whose weights it can tell."""
        return bool(self._known)

    def pinned(self, entry: ModelSpec) -> ModelSpec:
        """Return an entry with the commit and checksum that the cluster has recorded for it."""
        if not has_weights(entry):
            return entry
        digest, record = self._digest_of(entry), self._ledger.records.get(entry.name)
        self._known.setdefault(entry.name, LocalWeights(digest))
        has_own_pin = entry.hub_pin is not None and not entry.hub_pin.is_from_record
        if record is None or record.entry != digest or not (record.commit or record.sha256) or has_own_pin:
            return entry
        if not is_fetched(entry.source) or not self._reader.can_download(entry):
            return entry
        with suppress(InvalidField):
            is_same_repository = entry.hub_name and hub_file(record.source).repository == hub_file(entry.source).repository
            source = record.source if is_same_repository else entry.source  # a hub name may have come to stand for another file
            return replace(entry, source=source, hub_pin=HubPin(record.commit, record.sha256, is_from_record=True))
        return entry

    async def prepare(self, name: str) -> None:
        """Before a model's load, have it download the cluster's weights. Raises ModelLoadFailed if it is known to have others."""
        if name not in self._recipes or not has_weights(self._recipes[name].entry):
            return
        await self._refresh_for(name)
        for each in reversed(self._lineage_of(name)):
            entry = self._recipes[each].entry
            if each not in self._changes.pending and not self._recipes.running_replicas(each) and (pinned := self.pinned(entry)) != entry:
                self._recipes.set_entry(pinned)
        if name in self._recipes and name in self._ledger.records:
            entry = self._recipes[name].entry
            if (weights := await asyncio.to_thread(self._reader.weights_of, entry)) is not None:
                await self._judge(entry, weights)

    async def confirm(self, entry: ModelSpec, replica: Replica) -> None:
        """After a load, record its weights if they are the name's first or the user's new ones. Raises ModelLoadFailed for others."""
        self._loaded.pop(replica, None)
        if not has_weights(entry):
            return
        await self._refresh_for(entry.name)
        if entry.quantized_from and entry.quantized_from[0] in self._recipes:  # other workers must quantize the same download
            with suppress(ModelLoadFailed):
                await self._settle(self._recipes[entry.quantized_from[0]].entry)
        if (weights := await self._settle(entry)) is not None:
            self._loaded[replica] = weights

    async def _settle(self, entry: ModelSpec) -> WeightsId | None:
        read = self._reader.downloaded_weights if downloads_itself(entry) else self._reader.weights_of
        if (weights := await asyncio.to_thread(read, entry)) is None:
            return None
        if await self._judge(entry, weights) is WeightsVerdict.RECORD:
            before = self._ledger.records.get(entry.name)
            generation = 1 if before is None else before.generation + 1
            pin = await asyncio.to_thread(self._reader.pin_of, entry, weights)
            source = entry.source if entry.source.startswith("hf:") else ""
            record = WeightsRecord(entry.name, generation, 0.0, self._worker, self._digest_of(entry), *weights, source, *pin[:2])
            await self._cluster.propose(record._replace(place=self._reader.place_of(self._root_of(entry))))
            await self._remember(entry, weights)
            if weights.differ_from((holder := self._ledger.records[entry.name]).weights):  # another worker was faster
                raise ModelLoadFailed(entry.name, self._why_left_out(entry, holder))
            if before is not None and weights.differ_from(before.weights):
                log.info("model_weights_changed", model=entry.name, effect="workers with the previous weights are left out")
        return weights

    async def _judge(self, entry: ModelSpec, weights: WeightsId) -> WeightsVerdict:
        """Return whether weights may serve, or must be recorded first. Raises ModelLoadFailed if they are left out."""
        if self._awaits_rollout(entry):
            return WeightsVerdict.SERVE
        now, record = LocalWeights(self._digest_of(entry), weights), self._ledger.records.get(entry.name)
        current = self._cluster.current_entry(entry.name)
        verdict = judge(
            record,
            now,
            self._known.get(entry.name, LocalWeights(now.entry)),
            is_clusters_entry=current is not None and self._digest_of(current) == now.entry,
            place=self._reader.place_of(self._root_of(entry)),
        )
        if verdict is not WeightsVerdict.RECORD:
            await self._remember(entry, weights)
        if verdict is WeightsVerdict.LEAVE_OUT and record is not None:
            why = self._why_left_out(entry, record)
            log.warning("model_left_out", model=entry.name, why=why)
            raise ModelLoadFailed(entry.name, why)
        return verdict

    def is_outdated(self, replica: Replica) -> bool:
        """Return whether a loaded replica or adapter has other weights than its name has now, and no rollout will replace it."""
        weights, record = self._loaded.get(replica), self._ledger.records.get(replica.model)
        if weights is None or record is None or not weights.differ_from(record.weights):
            return False
        running = self._recipes.running.get(replica)
        return running is None or not self._awaits_rollout(running.entry)

    def _awaits_rollout(self, entry: ModelSpec) -> bool:
        """Return whether the user has given a model other weights, and this is the entry that serves until its turn."""
        change = self._changes.pending.get(entry.name)
        if change is None or change.stage is ChangeStage.FAILED:
            return False
        return (change.wanted.source, self._digest_of(change.wanted)) != (entry.source, self._digest_of(entry))

    async def _refresh_for(self, name: str) -> None:
        """Ask the cluster, unless the worker has done so since its start and knows the name. Later changes reach it in the background."""
        async with self._refreshing:
            is_recent = self._refreshed_at is not None and time.monotonic() - self._refreshed_at < RECENT_S
            if self._refreshed_at is None or not (name in self._ledger.records or is_recent):
                await self._cluster.refresh()
                self._refreshed_at = time.monotonic()

    async def _remember(self, entry: ModelSpec, weights: WeightsId) -> None:
        if self._known.get(entry.name) != (now := LocalWeights(self._digest_of(entry), weights)):
            self._known[entry.name] = now
            await self._rows.save((name, *known) for name, known in self._known.items() if name in self._ledger.records)

    def _lineage_of(self, name: str) -> list[str]:
        """Return a model's name, and those of the models that it is quantized from."""
        names: list[str] = []
        while name in self._recipes and name not in names:
            names.append(name)
            name = (self._recipes[name].entry.quantized_from or ("", ""))[0]
        return names

    def _root_of(self, entry: ModelSpec) -> ModelSpec:
        bases = self._lineage_of(entry.quantized_from[0]) if entry.quantized_from else []
        return self._recipes[bases[-1]].entry if bases else entry

    def _digest_of(self, entry: ModelSpec) -> str:
        root = self._root_of(entry)
        return entry_digest(entry, str(named_path(entry) or "") if root is entry else entry_digest(root))

    def _why_left_out(self, entry: ModelSpec, record: WeightsRecord) -> str:
        root = self._root_of(entry)
        if record.entry != self._digest_of(entry):
            fix = "give every worker the same entry"
        elif downloads_itself(root):
            fix = "let its server download that revision, or name another as hf:ORG/REPO@COMMIT"
        elif is_fetched(root.source):
            other_way = "name a commit in `source`" if is_hub_repository(root.source) else "state this file's `sha256` in the entry"
            fix = f"delete its download here with `roost models prune`, or {other_way} to make that the cluster's"
        else:
            fix = "copy that worker's file here, or make this one the cluster's by stating its `sha256` or a new path in the entry"
        return f"{self._worker} is left out, because it has other weights than {record.worker} loaded under this name; {fix}"
