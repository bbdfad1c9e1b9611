"""Keep the worker's record of loaded models in sync with what external model servers, such as Ollama, have in memory.

Periodically, the worker tries to become the sole controller (owner) of each configured server, and lists its loaded models:

1. If another worker owns the server, this worker stops offering its models.
2. A model that the server has dropped is marked as lost.
3. A configured model that something else has loaded is kept if it fits the worker's free memory, and unloaded otherwise.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed, ModelTooLarge, NoCapacity, RoostError
from roost.cluster.memory.victims import Victims
from roost.cluster.replica import Replica
from roost.infra.telemetry.logs import get_logger
from roost.worker.control.servers.standby import Standby
from roost.worker.driver import EffectDriver
from roost.worker.engines.context import MemoryUse
from roost.worker.engines.interface import UnloadFailed
from roost.worker.engines.managed.control_api import ControlError
from roost.worker.engines.managed.endpoints import ServerModelState
from roost.worker.engines.managed.managed_server import ManagedServer, ManagedServers, endpoints_of
from roost.worker.engines.upstream.server import Server
from roost.worker.execution.runtime import Runtime
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.tasks import task_scope, wait_at_most

SYNC_S: Final = 2.0
FIRST_ROUND_S: Final = 10.0  # how long the worker's first report waits for the first round
_WITHOUT_EVICTION: Final = Victims(evicts_no_other=True)

log = get_logger()


class ServerSync:
    """Polls external model servers, such as Ollama, to keep the worker's list of loaded models accurate.

    It takes 2 callbacks:

    - `on_memory` receives each model's memory use, as reported by its server.
    - `find_peer_owner` returns the name of the remote worker that controls a server, or "" if none does.
    """

    def __init__(
        self,
        servers: ManagedServers,
        recipes: ModelRecipes,
        driver: EffectDriver,
        runtime: Runtime,
        *,
        on_memory: Callable[[ModelSpec, MemoryUse], None],
        find_peer_owner: Callable[[ManagedServer], Awaitable[str]],
    ) -> None:
        self._servers = servers
        self._recipes = recipes
        self._runtime = runtime
        self._on_memory = on_memory
        self.standby = Standby(recipes.catalogue, driver)
        self._find_peer_owner = find_peer_owner
        self._specs: dict[str, ModelSpec] = {}  # the models that the worker loads and unloads in such servers
        self._rounds: dict[ManagedServer, asyncio.Task[None]] = {}
        self._sized: set[ManagedServer] = set()
        self._problems: dict[str, str] = {}  # the last one logged, by server
        self._has_synced = asyncio.Event()
        recipes.watch_entries(self._entry_changed)

    def _entry_changed(self, name: str) -> None:
        self._specs.pop(name, None)
        if name in self._recipes and endpoints_of(entry := self._recipes[name].entry) is not None:
            self._specs[name] = entry
            self._sized.clear()
        if name in self._specs or name in self.standby.reasons:
            self.standby.mark_undecided(name)
        else:
            self.standby.mark_decided([name])

    async def wait_first_round(self) -> None:
        """Wait until every external model server has been polled once for its loaded models, but at most FIRST_ROUND_S seconds."""
        await wait_at_most(FIRST_ROUND_S, self._has_synced.wait())

    async def run(self) -> None:
        """Poll each external model server for its loaded models every SYNC_S seconds. A slow server does not delay the others."""
        try:
            await self._run_rounds()
        finally:  # the worker stops, and closes its models next
            self._servers.begin_leaving()

    async def _run_rounds(self) -> None:
        async with task_scope() as tasks:
            while True:
                self.standby.is_lookup_due.clear()
                by_server = await self._specs_by_server()
                self._rounds = {server: task for server, task in self._rounds.items() if not task.done()}
                for server in by_server.keys() - self._rounds.keys():
                    self._rounds[server] = tasks.create_task(self._round(server, by_server[server]), name=f"sync {server.id}")
                for server in self.standby.by_server.keys() - by_server.keys():
                    self._set_owner(server, (), "")
                await self._servers.drop_unused(self._rounds)
                if self._rounds and not self._has_synced.is_set():
                    await asyncio.wait(self._rounds.values(), timeout=FIRST_ROUND_S)
                self._has_synced.set()
                await wait_at_most(SYNC_S, self.standby.is_lookup_due.wait())

    async def _specs_by_server(self) -> dict[ManagedServer, list[ModelSpec]]:
        by_server: defaultdict[ManagedServer, list[ModelSpec]] = defaultdict(list)
        for spec in list(self._specs.values()):
            try:
                by_server[await self._servers.of(spec)].append(spec)
            except ModelLoadFailed:  # a request for the model reports this
                self.standby.mark_decided([spec.name])
        return by_server

    def _set_owner(self, server: ManagedServer, specs: Sequence[ModelSpec], owner: str) -> None:
        names = [spec.name for spec in specs]
        gone = [name for name in self.standby.by_server.get(server, ()) if name not in self._specs]
        self.standby.set_owner(server, names, owner)
        self.standby.mark_decided([*names, *gone])

    async def _round(self, server: ManagedServer, specs: Sequence[ModelSpec]) -> None:
        try:
            server.peer_owner = await self._find_peer_owner(server)
            self._set_owner(server, specs, server.other_owner())
            if problem := server.why_not_owned():
                server.mark_lost(None, problem)
            else:
                await self._sync(server, [spec for spec in specs if not spec.base])
        except (ControlError, UnloadFailed, OSError) as error:
            problem = str(error)
            self.standby.mark_decided(spec.name for spec in specs)
        if problem != self._problems.get(server.id, ""):
            self._problems[server.id] = problem
            if problem:
                log.warning("server_claimed" if server in self.standby.by_server else "server_not_synced", server=server.id, why=problem)
            else:
                log.info("server_synced", server=server.id)

    async def _sync(self, server: ManagedServer, specs: Sequence[ModelSpec]) -> None:
        if server not in self._sized and server.endpoints.inventory is not None:
            inventory = await server.api.query(server.endpoints.inventory)
            self._sized.add(server)
            for spec in specs:
                if size_bytes := inventory.get(server.endpoints.key(Server.of(spec).model), ServerModelState()).size_bytes:
                    self._on_memory(spec, MemoryUse(size_bytes))
        unexpected = await server.poll()
        await server.renew()
        for spec in specs if unexpected else ():
            model, cache = Server.of(spec).model, self._runtime.core.cache
            if (key := server.endpoints.key(model)) in unexpected and cache.get(Replica(spec.name)) is None:
                unexpected.remove(key)
                await self._adopt_or_purge(server, spec, model)

    async def _adopt_or_purge(self, server: ManagedServer, spec: ModelSpec, model: str) -> None:
        try:
            await self._runtime.load(spec.name, leaving=_WITHOUT_EVICTION)
        except (NoCapacity, ModelTooLarge) as error:
            if server.may_unload.is_set() and not server.peer_owner:  # or else a later round decides
                await server.purge(model)
                log.info("model_purged", model=spec.name, why=str(error))
        except RoostError as error:
            log.debug("model_not_adopted", model=spec.name, why=str(error))
        else:
            log.info("model_adopted", model=spec.name)
