"""Load and unload models in one external model server, such as Ollama, and confirm each change by querying the server.

1. A load or unload first queries the server, makes its call only if needed, and then queries until the change shows.
2. A failed or cancelled load is followed by an unload.
3. `poll` finds models that the server has dropped, and models that something else has loaded.
4. If several workers share the server, only the one elected as its owner does any of this.
5. A worker that stops leaves the server as it found it: its own models are unloaded, and the others stay or are loaded again.
"""

import asyncio
import ipaddress
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import OPENAI
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.interface import UnloadFailed
from roost.worker.engines.machine_lock import MachineLock, shared_file
from roost.worker.engines.managed.control_api import ControlApi, ControlError
from roost.worker.engines.managed.endpoints import ONLY_MODEL, SERVER_ENDPOINTS, ControlCall, Presence, ServerEndpoints, ServerModelState
from roost.worker.engines.upstream.connections import open_client
from roost.worker.engines.upstream.server import Server

UNLOAD_TIMEOUT_S: Final = 300.0  # vLLM copies the weights to host memory at about 2 GB/s, and a 70B model has 140 GB
MIN_POLL_S: Final = 0.02
MAX_POLL_S: Final = 0.5
DROPPED_S: Final = 10.0  # a model that is still absent this long after a successful load call was dropped again
_ABSENT: Final = ServerModelState()

log = get_logger()


def endpoints_of(spec: ModelSpec) -> ServerEndpoints | None:
    """Return the endpoints for loading and unloading this model in its external server, or None if the worker does not do that.

    The model's `options.residency` setting gives the server type, such as "ollama".
    """
    return SERVER_ENDPOINTS.get(str(spec.options.get("residency"))) if spec.engine == OPENAI else None


def server_id(url: str) -> str:
    """Return HOST:PORT/PATH of a server's root URL, with one spelling for all loopback addresses."""
    address = urlsplit(url)
    host = (address.hostname or "").rstrip(".")
    with suppress(ValueError):
        host = "localhost" if (ip := ipaddress.ip_address(host)).is_loopback or ip.is_unspecified else host
    return f"{host}:{address.port or (443 if address.scheme == 'https' else 80)}{address.path}"


@dataclass(eq=False, slots=True)
class ServerModelRef:
    """A counted reference to a model that is loaded in an external server such as Ollama. Releasing the last one unloads the model."""

    server: ManagedServer
    model: str
    observed: ServerModelState
    was_resident: bool
    on_lost: Callable[[str], None]  # receives the reason if the server drops the model or goes down


class ManagedServer:
    """Loads and unloads models in an external server, such as Ollama.

    If several workers share the server, only one elected owner may do so. `peer_owner` is the owner's name if it runs on another machine.
    The asyncio event `may_unload` blocks unloads until the owner is known.
    """

    def __init__(self, api: ControlApi, endpoints: ServerEndpoints, node_id: str) -> None:
        self.api = api
        self.endpoints = endpoints
        self.id = server_id(api.server.root_url)
        self.peer_owner = ""
        self.may_unload = asyncio.Event()
        self.may_unload.set()
        self._node_id = node_id
        self._lock = MachineLock(f"server-{self.id}")
        self._refs: dict[str, list[ServerModelRef]] = {}  # by the model's key
        self._changing: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._renewed_at = -math.inf
        self._own: set[str] = set()  # the keys of the models that this worker has loaded
        self._found: dict[str, tuple[str, float | None]] = {}  # the name and expiry of the models that something else has loaded
        self.is_leaving = False  # set when the worker stops

    def local_owner(self) -> str:
        """Try to take the file lock that lets only one worker on this machine control the model server.

        Return "" on success, or else the name of the worker that holds the lock. Raises OSError.
        """
        return self._lock.acquire(self._node_id)

    def other_owner(self) -> str:
        """Return the name of the other worker that has exclusive control of this model server, or else "". Raises OSError."""
        return self.local_owner() or self.peer_owner

    def why_not_owned(self) -> str:
        """Return an error message if another worker has exclusive control of this model server, or else "". Raises OSError."""
        owner = self.other_owner()
        fix = "one server has one owning worker, so give each worker its own server, or remove options.residency"
        return owner and f"{self.api.server} is already managed by the worker {owner}; {fix}"

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed if the model server is controlled by another worker, cannot be queried or lacks the model."""
        if why := self.why_not_owned():
            raise ModelLoadFailed(spec.name, why)
        model = Server.of(spec).model
        try:
            known = await (self.api.query(self.endpoints.inventory) if self.endpoints.inventory else self._observe())
        except ControlError as error:
            raise ModelLoadFailed(spec.name, str(error)) from error
        if self.endpoints.key(model) not in known and Server.of(spec).lists_all:
            raise ModelLoadFailed(spec.name, f"{self.api.server} has no model {model!r}; it has {', '.join(sorted(known)[:10]) or 'none'}")

    async def acquire(self, spec: ModelSpec, on_lost: Callable[[str], None]) -> ServerModelRef:
        """Load the model into the server, wait until it is ready, and return a reference for `release`. Raises ModelLoadFailed."""
        if why := self.why_not_owned():
            raise ModelLoadFailed(spec.name, why)
        model = Server.of(spec).model
        key = self.endpoints.key(model)
        async with self._changing[key]:
            try:
                was_resident = (seen := await self._settled(key)).presence is Presence.READY
                if was_resident:
                    self._note_found(model, seen)
                else:
                    self._own.add(key)
                if not was_resident or self.endpoints.renew_s:  # the call also replaces an expiry time that someone else set
                    seen = await self._load(model)
            except ControlError as error:
                raise ModelLoadFailed(spec.name, str(error)) from error
            ref = ServerModelRef(self, model, seen, was_resident, on_lost)
            self._refs.setdefault(key, []).append(ref)
        return ref

    def _note_found(self, model: str, seen: ServerModelState) -> None:
        if (key := self.endpoints.key(model)) not in self._own and seen.has_memory:
            self._found.setdefault(key, (model, seen.expires_at))

    def _was_found(self, key: str) -> bool:
        """Return whether the model would be in memory now had this worker never run."""
        return key in self._found and ((expires_at := self._found[key][1]) is None or expires_at > time.time())

    async def _load(self, model: str) -> ServerModelState:
        key, now = self.endpoints.key(model), asyncio.get_running_loop().time
        try:
            await self._send_load(self.endpoints.load(model), None)  # the worker's --load-timeout applies
            self._assume(Presence.READY)
            deadline = now() + DROPPED_S
            while (seen := await self._settled(key)).presence is Presence.ABSENT and now() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(MAX_POLL_S)
            if seen.presence is not Presence.READY:
                why = seen.why if seen.presence is Presence.FAILED else "it accepted the call, but does not list the model as loaded"
                raise ControlError(f"{self.api.server} did not load {model!r}: {why}")  # noqa: TRY301
        except ControlError, asyncio.CancelledError:
            if not self._refs.get(key):
                with suppress(UnloadFailed):  # `poll` finds the model if the server finishes the load after all
                    await self._unload(model)
            raise
        return seen

    async def _send_load(self, calls: tuple[ControlCall, ...], timeout_s: float | None) -> None:
        *preferred, last = calls
        for call in preferred:
            try:
                await self.api.send(call, timeout_s)
            except ControlError as error:
                if error.status != 400:
                    raise
            else:
                return
        await self.api.send(last, timeout_s)

    async def release(self, ref: ServerModelRef) -> None:
        """Drop a reference to a model in the server, and unload the model if no reference is left. Keeps the reference on UnloadFailed."""
        key = self.endpoints.key(ref.model)
        async with self._changing[key]:
            if ref not in (refs := self._refs.get(key, [])):
                return
            if len(refs) == 1 and not (self.is_leaving and self._was_found(key)):
                await self._unload(ref.model)
            refs.remove(ref)

    async def purge(self, model: str) -> None:
        """Unload from the server a model that this worker is not using. Raises UnloadFailed."""
        async with self._changing[self.endpoints.key(model)]:
            if not self._refs.get(self.endpoints.key(model)):
                await self._unload(model)

    async def _unload(self, model: str) -> None:
        await self.may_unload.wait()
        if self.peer_owner:
            return
        key, seen, pause_s = self.endpoints.key(model), None, MIN_POLL_S
        try:
            async with asyncio.timeout(UNLOAD_TIMEOUT_S):
                if (seen := (await self._observe()).get(key, _ABSENT)).has_memory:
                    self._note_found(model, seen)
                    await self.api.send(self.endpoints.unload(model), None)
                    self._assume(Presence.ABSENT)
                    while (seen := (await self._observe()).get(key, _ABSENT)).has_memory:  # noqa: ASYNC110
                        await asyncio.sleep(pause_s := min(MAX_POLL_S, pause_s * 1.2))
            self._own.discard(key)
        except TimeoutError:
            raise UnloadFailed(f"{self.api.server} still has it after {UNLOAD_TIMEOUT_S:g} s", is_usable=False) from None
        except ControlError as error:
            if not error.is_down:  # a server that has exited holds no memory
                raise UnloadFailed(
                    str(error), is_usable=bool(error.status) and seen is not None and seen.presence is Presence.READY
                ) from error

    async def _settled(self, key: str) -> ServerModelState:
        """Poll the server until the model `key` is neither loading nor unloading."""
        pause_s = MIN_POLL_S
        while (seen := (await self._observe()).get(key, _ABSENT)).presence is Presence.CHANGING:  # noqa: ASYNC110
            await asyncio.sleep(pause_s := min(MAX_POLL_S, pause_s * 1.05))
        return seen

    async def _observe(self) -> Mapping[str, ServerModelState]:
        """Ask the model server which models it has in memory.

        Some single-model servers have no API for this. Their model is assumed to be in memory, unless a worker has put it in sleep mode and
        the server has not been woken or restarted since.
        """
        if self.endpoints.query is not None:
            return await self.api.query(self.endpoints.query)
        try:
            await self.api.check_alive()
        except ControlError as error:
            if error.is_down:
                self._assume(Presence.READY)
            raise
        return {ONLY_MODEL: _ABSENT if shared_file(f"released-{self.id}").exists() else ServerModelState(Presence.READY)}

    def _assume(self, presence: Presence) -> None:
        """Remember whether the model is loaded, for a server that has no API to query this. Uses a file, to survive worker restarts."""
        if self.endpoints.query is None:
            marker = shared_file(f"released-{self.id}")
            marker.touch() if presence is Presence.ABSENT else marker.unlink(missing_ok=True)

    async def poll(self) -> set[str]:
        """Detect models that the server has loaded or unloaded without this worker. Raises ControlError.

        Mark the unloaded models as unusable, and return the names of the unexpectedly loaded models.
        """
        refs = self._stable_refs()  # a load that ends during the query may be missing from its result
        try:
            seen = await self._observe()
        except ControlError as error:
            if error.is_down:
                self.mark_lost(refs, str(error))
            raise
        dropped = [ref for ref in refs if not seen.get(self.endpoints.key(ref.model), _ABSENT).has_memory]
        for ref in dropped:
            if ref in self._stable_refs() and self.endpoints.key(ref.model) not in self._own:  # its owner has unloaded it
                self._found.pop(self.endpoints.key(ref.model), None)
        self.mark_lost(dropped, f"{self.api.server} no longer has the model in memory")
        ready = {key for key, observed in seen.items() if observed.presence is Presence.READY}
        return {key for key in ready if not self._refs.get(key) and not (key in self._changing and self._changing[key].locked())}

    def _stable_refs(self) -> list[ServerModelRef]:
        return [ref for key, refs in self._refs.items() if not self._changing[key].locked() for ref in refs]

    def mark_lost(self, refs: Iterable[ServerModelRef] | None, why: str) -> None:
        """Notify the worker that models in this external server can no longer serve requests. `refs=None` means all the worker's models."""
        steady = self._stable_refs()
        for ref in steady if refs is None else [ref for ref in refs if ref in steady]:
            ref.on_lost(why)

    async def renew(self) -> None:
        """Refresh the keep-alive that stops the server from unloading this worker's models. Call after `poll`. Raises ControlError."""
        now = asyncio.get_running_loop().time()
        if self.endpoints.renew_s and now >= self._renewed_at + self.endpoints.renew_s:
            for ref in self._stable_refs():
                key = self.endpoints.key(ref.model)
                async with self._changing[key]:
                    if ref in self._refs[key]:
                        await self._send_load(self.endpoints.load(ref.model), self.endpoints.renew_s)
            self._renewed_at = now

    @property
    def is_in_use(self) -> bool:
        """Whether this worker has any model loaded in the server, or is loading or unloading one."""
        return any(self._refs.values()) or any(lock.locked() for lock in self._changing.values())

    async def restore(self) -> None:
        """Put back the models that this worker found in memory, with their former expiry. Log a failure."""
        keep = self.endpoints.keep
        for key in filter(self._was_found, () if self.peer_owner else list(self._found)):
            model, expires_at = self._found[key]
            try:
                async with asyncio.timeout(UNLOAD_TIMEOUT_S):
                    if keep is not None and expires_at is not None:
                        await self._send_load(keep(model, max(1, round(expires_at - time.time()))), None)
                    elif not (await self._observe()).get(key, _ABSENT).has_memory:
                        await self._load(model)
            except (ControlError, TimeoutError) as error:
                log.warning("server_not_restored", server=self.id, model=model, why=str(error) or "the load timed out")

    async def close(self) -> None:
        """Release this worker's exclusive control of the model server, so that another worker can take over."""
        self._lock.release()
        await self.api.close()


class ManagedServers:
    """The external model servers in which this worker loads and unloads models, by address. `node_id` is this worker's name."""

    def __init__(self, environment: Mapping[str, str], node_id: str) -> None:
        self._node_id = node_id
        self._environment = environment
        self._servers: dict[str, ManagedServer] = {}

    def __contains__(self, server: ManagedServer) -> bool:
        return self._servers.get(server.id) is server

    async def of(self, spec: ModelSpec) -> ManagedServer:
        """Return the controller of the external server, such as Ollama, that hosts the model `spec`. Raises ModelLoadFailed."""
        server, endpoints = Server.of(spec), SERVER_ENDPOINTS[str(spec.options["residency"])]
        known = self._servers.get(server_id(server.root_url))
        if known is None:
            api = ControlApi(server, endpoints.needs, await open_client(spec, self._environment))
            created = ManagedServer(api, endpoints, self._node_id)
            if (known := self._servers.setdefault(created.id, created)) is not created:
                await created.close()
        if known.endpoints is not endpoints:
            raise ModelLoadFailed(spec.name, f"options.residency differs from that of another model on {server}")
        return known

    async def drop_unused(self, keep: Iterable[ManagedServer]) -> None:
        """Release this worker's control of the model servers that are not in `keep` and in which it has no model loaded."""
        for server in set(self._servers.values()).difference(keep):
            if not server.is_in_use:
                await self._servers.pop(server.id).close()

    def begin_leaving(self) -> None:
        """Announce that the worker stops, so that closing a model no longer unloads it if it was found in memory."""
        for server in self._servers.values():
            server.is_leaving = True

    async def close(self) -> None:
        """Restore the servers to how they were found, and release this worker's control of them. Close all models first."""
        servers, self._servers = self._servers, {}
        for server in servers.values():
            await server.restore()
            await server.close()
