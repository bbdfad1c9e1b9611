"""The JSON routes for running requests and the caller's account. An operator gets all requests, and a key's holder only the key's."""

from __future__ import annotations

from roost.client import ClusterUnreachable, RoostClient
from roost.client.records import fields_of
from roost.cluster.errors import NotAllowed, NotServedHere, RoostError
from roost.cluster.models.listing import listed
from roost.cluster.models.toml_entries import check_keys
from roost.console.admin_relay import AdminCall
from roost.gateway.admin.bodies import Json, body_of, limit_of, text_of
from roost.gateway.admin.model_limits import ModelLimits
from roost.gateway.admin.running import RunningRequests
from roost.gateway.http.errors import ApiError
from roost.service.auth.callers import caller
from roost.service.auth.roles import Role
from roost.service.errors import RemoteError
from roost.service.records.queries import restrict
from roost.v1 import admin_pb2 as wire
from roost.v1.records_pb2 import RecordFilter

_FILTER = ("key", "tenant", "model")
_NO_COORDINATOR = (NotServedHere, ClusterUnreachable, RemoteError)  # the last from one of an earlier release


class OwnRoutes:
    """`api` says where this gateway's HTTP API listens."""

    def __init__(self, client: RoostClient, here: RunningRequests, limits: ModelLimits) -> None:
        self._client = client
        self._here = here
        self._limits = limits
        self.api: Json = {}

    async def running(self, call: AdminCall) -> Json:
        """Return the running requests of all gateways, or of this one if no coordinator can ask the others."""
        check_keys(call.query, (*_FILTER, "limit"), "a parameter of this route")
        chosen = RecordFilter()
        chosen.key, chosen.tenant, chosen.model = (text_of(call.query, name, "") for name in _FILTER)
        restrict(chosen, call.caller)
        request = wire.ListRunningRequestsRequest(filter=chosen, limit=limit_of(call))
        try:
            found = await self._client.admin.running(chosen, limit=request.limit)
        except _NO_COORDINATOR as error:
            found = self._here.listed(request)
            found.warnings.append(_only_here(error))
        return {"requests": list(map(fields_of, found.requests)), "total": found.total, "warnings": list(found.warnings)}

    async def cancel(self, call: AdminCall) -> Json:
        """End a running request. With `key`, only that key's; "" then stands for a caller without one."""
        if call.caller.role not in (Role.OPERATOR, Role.CLIENT):
            raise NotAllowed(str(call.caller), "cancel a request")
        body = body_of(call, "request_id", "key")
        request = wire.CancelRequestRequest(request_id=text_of(body, "request_id"), without_key=body.get("key") == "")
        request.filter.key = text_of(body, "key", "")
        restrict(request.filter, call.caller)
        ended = self._here.cancel(request)  # first, so that it works during an outage
        warnings = []
        try:
            if not ended.requests:
                elsewhere = await self._client.admin.cancel(request.request_id, request.filter, without_key=request.without_key)
                ended.requests.extend(elsewhere.requests)
                warnings = list(elsewhere.warnings)
        except _NO_COORDINATOR as error:
            warnings = [_only_here(error)]
        if not ended.requests:
            message = " ".join((f"No request with the id {request.request_id[:200]!r} is running.", *warnings))
            raise ApiError(404, "invalid_request_error", "unknown_request", message, "request_id")
        return {"cancelled": list(map(fields_of, ended.requests))}

    async def account(self, call: AdminCall) -> Json:
        """Return the models that the caller may use, and where to call them."""
        previous = caller.set(call.caller)
        try:
            models = listed(await self._limits.models())
        finally:
            caller.reset(previous)
        return {"api": self.api, "models": [{"name": each.model.name, "is_loaded": bool(each.ready_on)} for each in models]}


def _only_here(error: RoostError) -> str:
    return f"Only this gateway was asked: {error}"
