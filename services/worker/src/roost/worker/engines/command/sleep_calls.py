"""Put a model server that the worker started to sleep, and wake it, through its HTTP control routes."""

from roost.cluster.errors import EngineFailed
from roost.worker.engines.managed.control_api import ControlApi, ControlError
from roost.worker.engines.managed.endpoints import ONLY_MODEL, ControlCall, ServerEndpoints


class SleepCalls:
    """Calls the sleep and wake HTTP endpoints of the server that runs `model`. Both calls raise EngineFailed and have no timeout."""

    def __init__(self, model: str, endpoints: ServerEndpoints, api: ControlApi) -> None:
        self._model = model
        self._endpoints = endpoints
        self._api = api

    async def sleep(self) -> None:
        await self._call(self._endpoints.unload(ONLY_MODEL), is_awake=False)

    async def wake(self) -> None:
        await self._call(self._endpoints.load(ONLY_MODEL)[0], is_awake=True)

    async def _call(self, call: ControlCall, *, is_awake: bool) -> None:
        try:
            await self._api.send(call, None)
            if (query := self._endpoints.query) is not None and (await self._api.query(query))[ONLY_MODEL].has_memory != is_awake:
                raise EngineFailed(self._model, f"its server accepted POST {call.path}, but its state did not change")
        except ControlError as error:
            raise EngineFailed(self._model, str(error)) from error
