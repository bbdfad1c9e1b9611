"""The JSON routes that manage the cluster, for the HTTP API (/admin/v1/) and for the console. docs/reference/http.md lists them."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from google.protobuf.json_format import MessageToDict

from roost.client import RoostClient
from roost.client.admin import AdminClient
from roost.cluster.config_entries import KEY, KINDS, MODEL, ConfigEntry
from roost.cluster.errors import InvalidField, NotAllowed, RoostError
from roost.cluster.models.replica_bounds import MAX_COPIES
from roost.cluster.redaction import without_secrets
from roost.cluster.setting_names import setting_name, with_setting_names
from roost.console.admin_relay import AdminCall, AdminReply
from roost.gateway.admin.bodies import Json, body_of, flag_of, limit_of, text_of
from roost.gateway.admin.own_routes import OwnRoutes
from roost.gateway.admin.record_routes import OWN_RECORDS, RecordRoutes
from roost.gateway.admin.worker_routes import WorkerRoutes
from roost.gateway.http.errors import ApiError, api_error_of
from roost.infra.auth.audit import Audit
from roost.infra.auth.roles import Role
from roost.infra.config.codec import entry_json

_KINDS: Final = {f"{kind}s": kind for kind in KINDS}
_FOR_ANY_KEY: Final = {*(("GET", path) for path in (*OWN_RECORDS, "running", "account")), ("POST", "cancel")}


class AdminRoutes:
    """Runs an operator's JSON requests as calls to the coordinator, which audits those that reach it."""

    def __init__(self, client: RoostClient, audit: Audit, own: OwnRoutes | None = None) -> None:
        self._client = client
        self._audit = audit
        records, workers = RecordRoutes(client), WorkerRoutes(client)
        self._routes: Mapping[tuple[str, str], Callable[[AdminCall], Awaitable[Json | str]]] = {
            **{
                ("GET", route.__name__): route
                for route in (records.usage, records.quota, records.requests, records.history, records.timeline)
            },
            ("GET", "status"): self._status,
            ("GET", "logs"): self._logs,
            ("GET", "description"): self._description,
            **{("GET", route.__name__): route for route in (workers.workers, workers.replicas, workers.fits, workers.quantizations)},
            ("POST", "drain"): workers.drain,
            **({} if own is None else {("GET", "running"): own.running, ("GET", "account"): own.account, ("POST", "cancel"): own.cancel}),
            **dict.fromkeys((("POST", "load"), ("POST", "unload"), ("POST", "unpin")), self._change_replicas),
        }

    async def respond(self, call: AdminCall) -> AdminReply:
        """Return the response to a request, also for an error."""
        try:
            body = await self._route(call._replace(query=with_setting_names(call.query, [*map(setting_name, call.query)])))
            return (
                AdminReply(200, body.encode(), "text/csv; charset=utf-8")
                if isinstance(body, str)
                else AdminReply(200, json.dumps(body).encode())
            )
        except (RoostError, ApiError) as error:
            failure = error if isinstance(error, ApiError) else api_error_of(error)
            return AdminReply(failure.status, failure.body())

    async def _route(self, call: AdminCall) -> Json | str:
        if call.caller.role is not Role.OPERATOR and (call.method, call.path) not in _FOR_ANY_KEY:
            self._audit.record(f"{call.method} /admin/v1/{call.path}"[:200], call.caller, None, "refused")
            raise NotAllowed(str(call.caller), "manage the cluster: that needs an operator's key or token")
        collection, _, name = call.path.partition("/")
        if (route := self._routes.get((call.method, call.path))) is not None:
            return await route(call)
        kind, admin = _KINDS.get(collection), self._admin(call)
        if kind and call.method == "GET":
            entries, total = await self._entries(call, kind, name)
            return entries[0] if name else {collection: entries, "total": total}
        if kind and name and call.method == "PUT":
            fields = body_of(call, "settings", "revision", "force")
            if not isinstance(settings := fields.get("settings"), dict):
                raise InvalidField("settings", "is required, as an object")
            written = await admin.put(kind, name, settings, revision=_revision(fields.get("revision", 0)), force=flag_of(fields, "force"))
            return {**entry_json(written.entry), "warnings": written.warnings, **({"secret": written.secret} if written.secret else {})}
        if kind and name and call.method == "DELETE":
            return await self._delete(call, kind, name)
        routes = ", ".join([f"GET, PUT or DELETE {'|'.join(_KINDS)}[/NAME]", *(" ".join(route) for route in self._routes)])
        raise ApiError(404, "invalid_request_error", "unknown_url", f"unknown path or method; below /admin/v1/ there are: {routes}")

    async def _delete(self, call: AdminCall, kind: str, name: str) -> Json:
        written, deletes_files = call.query.get("revision", "0"), call.query.get("delete_files", "false")
        revision = _revision(int(written[:30]) if written.isdecimal() else written)
        if deletes_files not in ("true", "false"):
            raise InvalidField("delete_files", f"must be true or false (got {deletes_files!r:.80})")
        if kind != MODEL or deletes_files == "false":
            return {"warnings": await self._admin(call).delete(kind, name, revision=revision)}
        freed_bytes, warnings = await self._admin(call).delete_with_files(name, revision=revision)
        return {"warnings": warnings, "freed_bytes": freed_bytes}

    async def _description(self, call: AdminCall) -> Json:
        description = await self._admin(call).describe(text_of(call.query, "model"))
        return MessageToDict(description, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)

    async def _entries(self, call: AdminCall, kind: str, name: str) -> tuple[list[Json], int]:
        """Return the named entry, or those of the kind that the query selects, and how many match. A key comes with its use."""
        admin, limit = self._admin(call), limit_of(call)
        entries, total = (
            ((await admin.get(kind, name),), 1) if name else await admin.search(kind, text_of(call.query, "contains", ""), limit)
        )
        if kind != KEY:
            return list(map(_with_shown_settings, entries)), total
        records = self._client.records
        used, last = await asyncio.gather(records.quotas_used(entries, time.time()), records.last_use(entries))
        return [{**entry_json(key), "used": used.get(key.name, {}), "last_used_at": last.get(key.name)} for key in entries], total

    def _admin(self, call: AdminCall) -> AdminClient:
        return self._client.admin.on_behalf_of(call.caller.name)

    async def _status(self, call: AdminCall) -> Json:
        return MessageToDict(await self._admin(call).status(), preserving_proto_field_name=True, always_print_fields_with_no_presence=True)

    async def _logs(self, call: AdminCall) -> Json:
        return {"logs": await self._admin(call).logs(call.query.get("model", ""))}

    async def _change_replicas(self, call: AdminCall) -> Json:
        body = body_of(call, "model", "pin", "replicas") if call.path == "load" else body_of(call, "model")
        model, pin = text_of(body, "model"), flag_of(body, "pin")
        if call.path == "load":
            replicas = _replicas(body.get("replicas", 1))
            outcomes = await self._client.load_model(model, replicas=replicas, pin=pin, on_behalf_of=call.caller.name)
        elif call.path == "unload":
            outcomes = await self._client.unload_model(model, on_behalf_of=call.caller.name)
        else:
            outcomes = await self._client.unpin_model(model, on_behalf_of=call.caller.name)
        return {"workers": [each.worker_id for each in outcomes]}


def _replicas(value: object) -> int:
    if type(value) is not int or not 1 <= value <= MAX_COPIES:
        raise InvalidField("replicas", f"must be a whole number, 1 or more (got {value!r:.80})")
    return value


def _revision(value: object) -> int:
    if type(value) is not int or not 0 <= value < 2**63:
        raise InvalidField("revision", f"must be the entry's revision as it was read, or 0 (got {value!r:.80})")
    return value


def _with_shown_settings(entry: ConfigEntry) -> Json:
    """Return an entry. If it has secrets, add a copy of its settings for a screen; an edit needs the real ones."""
    shown = without_secrets(entry.settings_json)
    return entry_json(entry) | ({} if shown == entry.settings_json else {"shown_settings": json.loads(shown)})
