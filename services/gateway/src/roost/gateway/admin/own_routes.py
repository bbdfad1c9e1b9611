"""The JSON routes for running requests and the caller's account. An operator gets all requests, and a key's holder only the key's."""

from collections.abc import Callable, Sequence

from roost.client import ClusterUnreachable, RoostClient
from roost.client.records import fields_of
from roost.cluster.errors import NotAllowed, NotServedHere, RoostError
from roost.cluster.models.listing import listed
from roost.cluster.models.toml_entries import check_keys
from roost.console.admin_relay import AdminCall
from roost.gateway.admin.bodies import Json, body_of, limit_of, text_of
from roost.gateway.admin.running import RunningRequests
from roost.gateway.http.errors import ApiError
from roost.gateway.models.limits import ModelLimits
from roost.infra.auth.audit import Audit
from roost.infra.auth.callers import caller
from roost.infra.auth.roles import Role
from roost.infra.errors import RemoteError
from roost.infra.records.queries import restrict
from roost.v1 import admin_pb2 as wire
from roost.v1.records_pb2 import RecordFilter

_FILTER = ("key", "tenant", "model")
_NO_COORDINATOR = (NotServedHere, ClusterUnreachable, RemoteError)  # the last from a sidecar


class OwnRoutes:
    """`api` says where this gateway's HTTP API listens."""

    def __init__(self, client: RoostClient, here: RunningRequests, limits: ModelLimits, audit: Audit, api: Callable[[], Json]) -> None:
        self._audit = audit
        self._client = client
        self._here = here
        self._limits = limits
        self._api = api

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
        """End a running request. `key` and `gateway` tell apart those with one id; the key "" stands for a caller without one."""
        body = body_of(call, "request_id", "key", "gateway")
        request = wire.CancelRequestRequest(request_id=text_of(body, "request_id"), gateway=text_of(body, "gateway", ""))
        request.filter.key, request.without_key = text_of(body, "key", ""), body.get("key") == ""
        result = "refused"
        try:
            if call.caller.role not in (Role.OPERATOR, Role.CLIENT):
                raise NotAllowed(str(call.caller), "cancel a request")
            restrict(request.filter, call.caller)
            result = "failed"
            ended = await self._cancel(request)
            result = "done"
            return {"cancelled": list(map(fields_of, ended))}
        finally:
            self._audit.record("POST /admin/v1/cancel", call.caller, request, result)

    async def _cancel(self, request: wire.CancelRequestRequest) -> Sequence[wire.RunningRequest]:
        try:
            answer = await self._client.admin.cancel(
                request.request_id, request.filter, without_key=request.without_key, gateway=request.gateway
            )
            ended, warnings = answer.requests, list(answer.warnings)
        except _NO_COORDINATOR as error:
            ended, warnings = self._here.cancel(request).requests, [_only_here(error)]
        if not ended:
            message = " ".join((f"No request with the id {request.request_id[:200]!r} is running.", *warnings))
            raise ApiError(404, "invalid_request_error", "unknown_request", message, "request_id")
        return ended

    async def account(self, call: AdminCall) -> Json:
        """Return the models that the caller may use, and where to call them."""
        previous = caller.set(call.caller)
        try:
            models = listed(await self._limits.models())
        finally:
            caller.reset(previous)
        return {"api": self._api(), "models": [{"name": each.model.name, "is_loaded": bool(each.ready_on)} for each in models]}


def _only_here(error: RoostError) -> str:
    return f"Only this gateway was asked: {error}"
