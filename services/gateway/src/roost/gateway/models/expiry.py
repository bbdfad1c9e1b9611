"""Tell workers that a caller is done with a model, now or after a time: Ollama's `keep_alive`. Each worker decides whether to unload."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from roost.cluster.errors import NoCapacity, RoostError
from roost.gateway.models.limits import ModelLimits
from roost.gateway.router.router import Router
from roost.infra.auth.callers import caller_label
from roost.infra.telemetry.logs import get_logger

MAX_PENDING: Final = 1_024  # calls that outlive their requests
RETRY_S: Final = 1.0
HOLD_RESPONSE_S: Final = 1.0  # how long a silent scheduler or worker may delay a finished response


class ModelExpirer:
    """Expires models for the current caller, within its API key's limits."""

    def __init__(self, client: Router, limits: ModelLimits) -> None:
        self._client = client
        self._limits = limits
        self._pending: set[asyncio.Task[RoostError | None]] = set()

    async def expire(self, model: str, keep_s: float = 0.0) -> None:
        """Expire a model, alias, adapter or group. Raises NotAllowed, NotIdentified, UnknownModel, ClusterUnreachable, NoCapacity."""
        if (task := self._start(model, keep_s)) is None:
            raise NoCapacity(f"{MAX_PENDING} requests to unload a model are already in progress", RETRY_S)
        if (error := await asyncio.shield(task)) is not None:
            raise error

    @asynccontextmanager
    async def after(self, model: str, keep_s: float = 0.0) -> AsyncIterator[None]:
        """Expire a model after the block, also if it fails or its client disconnects. A failure to expire it is only logged.

        A block that succeeds waits for the workers, so that the client's next request cannot overtake the expiry.
        """
        try:
            yield
        finally:
            task = self._start(model, keep_s)
        if task is not None:
            await asyncio.wait({task}, timeout=HOLD_RESPONSE_S)

    async def close(self) -> None:
        """Cancel the calls in progress."""
        for task in self._pending:
            task.cancel()
        await asyncio.gather(*self._pending, return_exceptions=True)

    def _start(self, model: str, keep_s: float) -> asyncio.Task[RoostError | None] | None:
        if len(self._pending) >= MAX_PENDING:
            return None
        task = asyncio.create_task(self._call(model, keep_s), name="expire a model")
        self._pending.add(task)
        task.add_done_callback(self._pending.discard)
        return task

    async def _call(self, model: str, keep_s: float) -> RoostError | None:
        try:
            await self._limits.check(model, is_final=True)
            await self._client.expire_model(model, caller=caller_label(), keep_s=keep_s)
        except RoostError as error:
            get_logger().info("model_not_expired", model=model, why=str(error)[:200])
            return error
        return None
