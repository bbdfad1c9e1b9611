"""Detect a started server whose engine is frozen while its HTTP front end still passes health checks.

The server is suspect once it has owed output for half of `check_timeout_s` without computing, beyond what a long prompt may take. It is
then asked for 1 token, and is frozen if that too gets no output for as long. A server that computes, or whose processes cannot be seen, may
be busy with a long response. It is suspect only if a stream has stopped midway. llama.cpp may sleep while its GPU works, so it counts as
computing for a limit that follows its batches.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import aiohttp

from roost.infra.http.client import HttpClient
from roost.worker.engines.command.server_process import ProcessUse
from roost.worker.engines.process.stall_detection import idle_limit_s
from roost.worker.engines.upstream.server import Server
from roost.worker.engines.upstream.watch import CHECKS_PER_TIMEOUT, ServerWatch
from roost.worker.timeouts import cpu_slowdown, scaled_timeout

BUSY_CPU_SHARE: Final = 0.05  # of one core; an idle server's timers use less
BUSY_DISK_BYTES_S: Final = 100_000  # some servers download or read their weights on the first request
_ONE_TOKEN: Final = {"max_tokens": 1, "stream": True}
_PROBES: Final[Mapping[str, Mapping[str, object]]] = {
    "chat/completions": {"messages": [{"role": "user", "content": "Hi"}], **_ONE_TOKEN},
    "completions": {"prompt": "Hi", **_ONE_TOKEN},
    "embeddings": {"input": "Hi"},
}


class FreezeCheck:
    """Judges one started server by its output, which `watch` tracks, and by the samples of its processes.

    `batch_s` is given for a server that may sleep through a batch, and returns the measured time of one, or 0.0.
    """

    def __init__(self, server: Server, client: HttpClient, watch: ServerWatch, batch_s: Callable[[], float] | None = None) -> None:
        self._batch_s = batch_s
        self._server = server
        self._client = client
        self._watch = watch
        self._now = asyncio.get_running_loop().time
        self._use = ProcessUse(0, 0.0)
        self._sampled_at = self._busy_at = self._used_at = self._responded_at = self._now()
        self._is_visible = False

    def record_use(self, use: ProcessUse, *, is_visible: bool) -> None:
        """Record a sample of the server's processes. Unset `is_visible` if the work is done elsewhere, as in a container."""
        now, before = self._now(), self._use
        elapsed_s = (now - self._sampled_at) / cpu_slowdown()
        is_busy = (
            use.cpu_s - before.cpu_s > BUSY_CPU_SHARE * elapsed_s or use.disk_bytes - before.disk_bytes > BUSY_DISK_BYTES_S * elapsed_s
        )
        if is_busy:
            self._used_at = now
        if (is_busy or self._may_be_asleep(now)) and not use.has_stopped_process:  # the others may spin while they wait for the stopped one
            self._busy_at = now
            self._watch.record_work()
        if use.has_stopped_process and self._watch.has_request and now >= self._watch.excused_until():
            self._watch.record_stall(is_midway=False)  # a request that is not streamed never stalls by itself
        self._use, self._sampled_at, self._is_visible = use, now, is_visible

    def _may_be_asleep(self, now: float) -> bool:
        if self._batch_s is None:
            return False
        since = max(self._used_at, self._watch.owes_output_since, self._watch.prefills_due_at())
        return now - since < idle_limit_s(self._server.check_timeout_s, self._batch_s())

    async def run(self) -> None:
        """Return once the server is frozen, after marking it as lost."""
        watch, timeout_s = self._watch, self._server.check_timeout_s
        while True:
            await asyncio.sleep(timeout_s / CHECKS_PER_TIMEOUT)
            if not self._is_suspect():
                continue
            if await self._responds(timeout_s / 2):
                self._responded_at = self._now()
                watch.clear_suspicion()
            elif self._is_suspect():
                silent_s = self._now() - watch.owes_output_since
                watch.mark_lost(f"its server is frozen: it has generated nothing for {silent_s:.0f} s (options.check_timeout_s)")
                return

    def _is_suspect(self) -> bool:
        watch, now, wait_s = self._watch, self._now(), self._server.check_timeout_s / 2
        if now - max(watch.owes_output_since, self._responded_at) < wait_s:
            return False
        if self._use.has_stopped_process:
            return True
        if now < watch.prefills_due_at():
            return False
        if now - self._busy_at < wait_s or self._may_be_asleep(now):  # on a busy machine, samples come late
            return watch.has_stalled_stream and now - watch.owes_output_since >= self._server.timeout_s
        return self._is_visible or watch.has_stalled_stream

    async def _responds(self, within_s: float) -> bool:
        """Return whether the server completes a minimal request in time, or rejects all of them, which proves no freeze."""
        with suppress(TimeoutError):
            async with scaled_timeout(within_s):
                for path, fields in _PROBES.items():
                    url, body = f"{self._server.base_url}/{path}", {"model": self._server.model, **fields}
                    with suppress(aiohttp.ClientError):
                        async with await self._client.send("POST", url, json_body=body, timeout_s=math.inf) as response:
                            if 200 <= response.status < 300 and await response.content.readany():
                                break
                return True
        return False
