"""Call an external model server's management endpoints (load, unload, list models), and turn every failure into a `ControlError`."""

import json
import math
from collections.abc import Mapping
from http import HTTPStatus

import aiohttp

from roost.cluster.errors import message_of
from roost.infra.http.client import ConnectFailed, HttpClient
from roost.worker.engines.managed.endpoints import ControlCall, Query, ServerModelState
from roost.worker.engines.openai.listing import MAX_LISTING_BYTES
from roost.worker.engines.upstream.connections import error_message_of, read_text
from roost.worker.engines.upstream.server import Server
from roost.worker.timeouts import scaled_timeout


class ControlError(Exception):
    """A load, unload or list call to a model server failed. `status` is 0 without a response; `is_down` means that nothing listens."""

    def __init__(self, why: str, status: int = 0, *, is_down: bool = False) -> None:
        super().__init__(why)
        self.status = status
        self.is_down = is_down


class ControlApi:
    """A client for a model server's load, unload and list endpoints. `needs` is the advice shown in errors if an endpoint is missing."""

    def __init__(self, server: Server, needs: str, client: HttpClient) -> None:
        self.server = server
        self._needs = needs
        self._client = client

    async def send(self, call: ControlCall, timeout_s: float | None) -> str:
        """Send a management request to the model server and return the response text. `timeout_s` None is no limit. Raises ControlError."""
        method = "GET" if call.body is None else "POST"
        what = f"{method} {call.path} of {self.server}"
        try:
            url = f"{self.server.root_url}{call.path}"
            async with await self._client.send(method, url, json_body=call.body, timeout_s=timeout_s or math.inf) as response:
                if 200 <= response.status < 300:
                    return await read_text(response, MAX_LISTING_BYTES)
                message = await error_message_of(response)
        except ConnectFailed as error:
            is_down = not isinstance(error, TimeoutError)
            raise ControlError(f"{self.server} cannot be reached: {message_of(error)}", is_down=is_down) from error
        except aiohttp.ClientError as error:
            raise ControlError(f"{what} failed: {message_of(error)}") from error
        raise ControlError(f"{what} returned {response.status}: {message}", response.status)

    async def query(self, query: Query) -> Mapping[str, ServerModelState]:
        """Call the server's model listing endpoint `query`, and return each model's state by its normalised name. Raises ControlError."""
        needs = f"Roost needs {self._needs}"
        try:
            async with scaled_timeout(self.server.check_timeout_s):
                return query.parse(json.loads(await self.send(query.call, None)))
        except TimeoutError:
            raise ControlError(
                f"{self.server} did not respond within {self.server.check_timeout_s:g} s (options.check_timeout_s)"
            ) from None
        except ControlError as error:
            if error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
                raise ControlError(f"{error}; {needs}", error.status) from error
            raise
        except (LookupError, TypeError, ValueError, AttributeError, RecursionError) as error:
            raise ControlError(f"{query.call.path} of {self.server} has an unexpected format; {needs}", HTTPStatus.OK) from error

    async def check_alive(self) -> None:
        """Raise ControlError unless the server lists its models."""
        await self.query(Query(ControlCall("/v1/models"), lambda _: {}))

    async def close(self) -> None:
        await self._client.aclose()
