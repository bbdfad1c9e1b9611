"""Have a llama.cpp server write a slot's KV cache to a file, read it from one, or erase it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import msgspec

from roost.service.telemetry.logs import get_logger
from roost.worker.conversations.files import SlotFolder
from roost.worker.engines.upstream.watch import ServerWatch

log = get_logger()


class SlotCalls:
    """The management calls of the server at `root_url`, which has its slot files in `folder`. No call raises; each reports its failure."""

    def __init__(self, model: str, folder: SlotFolder, client: httpx.AsyncClient, root_url: str, watch: ServerWatch) -> None:
        self.folder = folder
        self._model = model
        self._client = client
        self._url = root_url
        self._watch = watch
        self._running: set[asyncio.Task[Mapping[str, Any]]] = set()  # each ends with its server at the latest

    async def save(self, number: int) -> int | None:
        """Save a slot once it is idle. Return the descriptor of the file, which has no name, or None on failure."""
        with self.folder.new_file() as path, suppress(OSError):
            reply = await self._post(f"/slots/{number}?action=save", {"filename": path.name}, is_copy=True)
            if reply.get("n_written") == path.stat().st_size > 0:  # a full disk truncates it
                return os.open(path, os.O_RDONLY)
        return None

    async def restore(self, number: int, path: Path) -> bool:
        """Restore a slot from a file in the folder. Return whether that succeeded."""
        return bool(await self._post(f"/slots/{number}?action=restore", {"filename": path.name}, is_copy=True))

    async def reset(self, number: int, adapter_fields: Mapping[str, object]) -> bool:
        """Prepare a used slot for a restore. Return whether that succeeded.

        A restore keeps the slot's last adapter, and llama.cpp b9222 even its last context checkpoints, from which it then continues the
        restored conversation. A prompt of one token replaces both. That token is then erased, or a draft model would keep it.
        """
        return await self.prefill(number, [0], {"cache_prompt": False, **adapter_fields}) and await self.erase(number)

    async def prefill(self, number: int, ids: Sequence[int], fields: Mapping[str, object]) -> bool:
        """Make a slot hold these tokens. Return whether that succeeded."""
        return bool(await self._post("/completion", {"prompt": ids, "n_predict": 0, "id_slot": number, **fields}, is_copy=False))

    async def erase(self, number: int) -> bool:
        """Free a slot's part of the KV cache once it is idle. Return whether that succeeded."""
        return bool(await self._post(f"/slots/{number}?action=erase", {}, is_copy=False))

    async def busy_slots(self) -> frozenset[int]:
        """Return the slots that are running a request, or none on failure."""
        try:
            with self._watch.side_call(is_copy=False):
                slots = (await self._client.get(f"{self._url}/slots")).raise_for_status().json()
            return frozenset(slot["id"] for slot in slots if slot["is_processing"])
        except (httpx.HTTPError, ValueError, RuntimeError, LookupError, TypeError):
            return frozenset()

    async def query(self, path: str, body: bytes) -> Mapping[str, Any]:
        """Return the JSON response of a call that changes nothing, or {} on failure."""
        try:
            with self._watch.side_call(is_copy=False):
                response = await self._client.post(f"{self._url}{path}", content=body, headers={"Content-Type": "application/json"})
            reply = msgspec.json.decode(response.raise_for_status().content)
        except (httpx.HTTPError, ValueError, RuntimeError):  # the request itself then finds out what is wrong
            return {}
        return reply if isinstance(reply, dict) else {}

    async def _post(self, path: str, body: Mapping[str, object], *, is_copy: bool) -> Mapping[str, Any]:
        """Return a call's JSON response, or {} on failure. The server cannot stop a call, so it stays watched after a cancellation."""
        task = asyncio.create_task(self._call(path, body, is_copy=is_copy), name="call a slot")
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return await asyncio.shield(task)

    async def _call(self, path: str, body: Mapping[str, object], *, is_copy: bool) -> Mapping[str, Any]:
        try:
            with self._watch.side_call(is_copy=is_copy):
                reply = (await self._client.post(f"{self._url}{path}", json=body)).raise_for_status().json()
        except (httpx.HTTPError, ValueError, RuntimeError) as error:  # RuntimeError: the client has been closed
            log.info("slot_call_failed", model=self._model, path=path, why=str(error)[:200])
            return {}
        return reply if isinstance(reply, dict) else {}
