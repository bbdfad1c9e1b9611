"""Have a llama.cpp server write a slot's KV cache to a file, read it from one, or erase it."""

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from roost.cluster.prefix import TOKEN_BYTES
from roost.cluster.values import table
from roost.infra.http.client import HttpClient, check_status
from roost.infra.telemetry.logs import get_logger
from roost.worker.conversations.files import SlotFolder, close_later, copy_file
from roost.worker.conversations.store import FREE_BYTES
from roost.worker.engines.slots.deferred import DeferredTasks
from roost.worker.engines.upstream.sse import token_count
from roost.worker.engines.upstream.watch import ServerWatch
from roost.worker.kvcache.slots import AdapterScales, SlotStatus

_UNKNOWN_BUILD: Final = secrets.token_hex(8)
LendFile = Callable[[int], AbstractAsyncContextManager[Path]]
"""Gives the path under which a server can open one of the worker's file descriptors. Raises OSError."""

log = get_logger()


@asynccontextmanager
async def lend_through_proc(descriptor: int) -> AsyncIterator[Path]:
    """Lend a file to a server that has the worker's user and privileges, on Linux."""
    yield Path(f"/proc/{os.getpid()}/fd/{descriptor}")


class SlotFile(NamedTuple):
    """The descriptor of a saved slot's file, the tokens in it, and the time that writing took. -1 and 0.0 if the server does not say."""

    descriptor: int
    tokens: int
    seconds: float = 0.0


class SlotCalls:
    """The management calls of the server at `root_url`, which has its slot files in `folder`. No call raises; each reports its failure."""

    def __init__(
        self, model: str, folder: SlotFolder, client: HttpClient, root_url: str, watch: ServerWatch, lend: LendFile | None
    ) -> None:
        self._lend = lend
        self._may_copy = True  # until the server has shown that it can open the worker's files, which one in a container cannot
        self._one_loan = asyncio.Lock()
        self.folder = folder
        self._model = model
        self._client = client
        self._url = root_url
        self._watch = watch
        self._running: set[asyncio.Task[Any]] = set()  # each ends with its server at the latest
        self._deferred = DeferredTasks(watch, self.list_slots, self._complete_empty)

    def close(self) -> None:
        """Stop watching the server's queue, and remove the slot folder. Idempotent."""
        self._deferred.close()
        self.folder.close()

    async def save(self, number: int, kept_as: Path | None = None) -> SlotFile | None:
        """Save a slot once it is idle. Return its file, which has no name but `kept_as`, or None on failure."""
        with self.folder.new_file() as path, suppress(OSError):
            reply = await self._to_its_end(self._act(number, "save", {"filename": path.name}))
            if reply.get("n_written") == path.stat().st_size > 0:  # a full disk truncates it
                descriptor = os.open(path, os.O_RDONLY)
                if kept_as is not None:
                    with suppress(OSError):  # the user has removed the archive
                        path.rename(kept_as)
                milliseconds = table(reply.get("timings")).get("save_ms")  # without the wait for the server's current batch
                return SlotFile(
                    descriptor, token_count(reply.get("n_saved")), milliseconds / 1000 if isinstance(milliseconds, float) else 0.0
                )
        return None

    async def restore(self, number: int, path: Path) -> bool:
        """Restore a slot from a file in the folder. Return whether that succeeded."""
        return bool(await self._to_its_end(self._act(number, "restore", {"filename": path.name})))

    async def restore_open_file(self, number: int, descriptor: int) -> bool:
        """Restore a slot from a file without a name. The server reads it in place, or else from a copy. Return whether that succeeded."""
        abandoned = asyncio.Event()  # the slot may be another request's from then on
        try:
            return await self._to_its_end(self._restore_open_file(number, os.dup(descriptor), abandoned))
        finally:
            abandoned.set()

    async def _restore_open_file(self, number: int, descriptor: int, abandoned: asyncio.Event) -> bool:
        try:
            if self._lend is not None and await self._restore_in_place(number, descriptor, self._lend, abandoned):
                self._may_copy = False
                return True
            if abandoned.is_set() or not self._may_copy:
                return False
            with self.folder.new_file() as path:
                is_copied = await asyncio.to_thread(copy_file, descriptor, path, FREE_BYTES)
                return is_copied and not abandoned.is_set() and await self.restore(number, path)
        finally:
            close_later(descriptor)

    async def _restore_in_place(self, number: int, descriptor: int, lend: LendFile, abandoned: asyncio.Event) -> bool:
        with self.folder.new_link() as link, suppress(OSError), self._watch.side_call(is_copy=True):
            async with self._one_loan, lend(descriptor) as target:
                link.symlink_to(target)
                return not abandoned.is_set() and await self.restore(number, link)
        return False

    async def reset(self, number: int, adapter_fields: Mapping[str, object]) -> bool:
        """Prepare a used slot for a restore. Return whether that succeeded.

        A restore keeps the slot's last adapter, and llama.cpp b9222 even its last context checkpoints, from which it then continues the
        restored conversation. A prompt of one token replaces both. That token is then erased, or a draft model would keep it.
        """
        return await self.prefill(number, [0], {"cache_prompt": False, **adapter_fields}) and await self.erase(number)

    async def prefill(self, number: int, ids: Sequence[int], fields: Mapping[str, object]) -> bool:
        """Make a slot hold these tokens. Return whether that succeeded."""
        body = {"prompt": ids, "n_predict": 0, "id_slot": number, **fields}
        return bool(await self._to_its_end(self._call("/completion", body, is_copy=False)))

    async def compute_prefix(self, number: int, ids: Sequence[int], fields: Mapping[str, object]) -> Mapping[str, Any]:
        """Do a long `prefill`, which a cancellation stops. Return llama.cpp's timings, or {} on failure."""
        pending = self._watch.begin_request(len(ids) * TOKEN_BYTES)
        try:
            reply = await self._call("/completion", {"prompt": ids, "n_predict": 0, "id_slot": number, **fields}, is_copy=False)
        finally:
            self._watch.end_request(pending)
        if reply:
            self._watch.record_output()
        return table(reply.get("timings"))

    async def erase(self, number: int) -> bool:
        """Free a slot's part of the KV cache once it is idle. Return whether that succeeded."""
        return bool(await self._to_its_end(self._act(number, "erase", {})))

    async def list_slots(self) -> dict[int, SlotStatus]:
        """Return the status of each slot, or {} on failure."""
        try:
            with self._watch.side_call(is_copy=False):
                slots = (await self._client.call("GET", f"{self._url}/slots")).json()
            return {slot["id"]: _status_of(slot) for slot in slots}
        except aiohttp.ClientError, ValueError, LookupError, TypeError:
            return {}

    async def read_build(self) -> str:
        """Return the version of the server's llama.cpp, or on failure a text that no other run of a worker has."""
        try:
            return str((await self._client.call("GET", f"{self._url}/props")).json()["build_info"]).replace(";", " ")
        except aiohttp.ClientError, ValueError, LookupError, TypeError:
            return _UNKNOWN_BUILD

    async def query(self, path: str, body: bytes) -> Mapping[str, Any]:
        """Return the JSON response of a call that changes nothing, or {} on failure."""
        try:
            with self._watch.side_call(is_copy=False):
                response = await self._client.call("POST", f"{self._url}{path}", body=body, headers={"Content-Type": "application/json"})
            check_status(response.response)
            reply = msgspec.json.decode(response.body)
        except aiohttp.ClientError, ValueError:  # the request itself then finds out what is wrong
            return {}
        return reply if isinstance(reply, dict) else {}

    async def _act(self, number: int, action: str, body: Mapping[str, object]) -> Mapping[str, Any]:
        with self._deferred.action(number):
            return await self._call(f"/slots/{number}?action={action}", body, is_copy=action != "erase")

    async def _complete_empty(self, number: int, adapters: AdapterScales) -> None:
        """Send a batch of one prompt without tokens. An empty text would get a BOS token, and so replace what the slot holds."""
        lora = [{"id": index, "scale": scale} for index, scale in adapters]
        await self._call("/completion", {"prompt": [[]], "n_predict": 0, "id_slot": number, "lora": lora}, is_copy=False)

    async def _to_its_end[T](self, call: Coroutine[None, None, T]) -> T:
        """Return a call's result. The server cannot stop a call, so it stays watched after a cancellation."""
        task = asyncio.create_task(call, name="call a slot")
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return await asyncio.shield(task)

    async def _call(self, path: str, body: Mapping[str, object], *, is_copy: bool) -> Mapping[str, Any]:
        """Return a call's JSON response, or {} on failure."""
        try:
            with self._watch.side_call(is_copy=is_copy):
                reply = (await self._client.call("POST", f"{self._url}{path}", json_body=body)).json()
        except (aiohttp.ClientError, ValueError) as error:
            log.info("slot_call_failed", model=self._model, path=path, why=str(error)[:200])
            return {}
        return reply if isinstance(reply, dict) else {}


def _status_of(slot: Mapping[str, Any]) -> SlotStatus:
    params: Mapping[str, Any] = table(slot.get("params"))
    adapters = tuple((each["id"], each["scale"]) for each in params.get("lora") or ())
    return SlotStatus(bool(slot["is_processing"]), token_count(slot.get("n_prompt_tokens")), adapters)
