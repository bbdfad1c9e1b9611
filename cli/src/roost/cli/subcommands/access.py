"""`roost api-keys` and `roost tenants`: manage the keys and tenants in the cluster's database."""

import time
from typing import Annotated, Any

import typer

from roost.cli.connection import Connection, calls_cluster
from roost.cli.options import AsJson, examples
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import print_json, print_secret, print_stderr, run
from roost.cli.subcommands.cluster_entries import Assignments, assigned, show_warnings, show_written, time_text
from roost.client.admin import AdminClient
from roost.cluster.config_entries import KEY, QUOTAS, TENANT, ConfigEntry
from roost.cluster.errors import InvalidField
from roost.cluster.names import printable
from roost.cluster.setting_names import setting_name
from roost.infra.auth.api_keys import normalized_key
from roost.infra.auth.tenants import OTHERS, TenantLimits, stored_limits
from roost.infra.config.codec import entry_json
from roost.infra.times import parse_time


def _option(flag: str, metavar: str, text: str) -> Any:
    return typer.Option(flag, metavar=metavar, help=text, show_default=False)


KeyName = Annotated[str, typer.Argument(metavar="NAME", help="Name of the key, such as its holder's.", show_default=False)]
TenantName = Annotated[str, typer.Argument(metavar="NAME", help="Name of the tenant, or `others`.", show_default=False)]
Models = Annotated[list[str] | None, _option("--model", "NAME", "Limit the key to this model, alias or group; repeatable. '*' allows all.")]
Tenant = Annotated[str | None, _option("--tenant", "NAME", "Tenant that owns its requests; '' for none.")]
Expires = Annotated[str | None, _option("--expires", "WHEN", "A date or time in UTC, a duration such as 12h, 90d or 6mo, or never.")]
KeyRole = Annotated[str | None, _option("--role", "ROLE", "client (the default), or operator to manage the cluster through a gateway.")]
PerDay = Annotated[str | None, _option("--tokens-per-day", "N", "Quota of prompt and output tokens per day in UTC, such as 2M, or none.")]
PerMonth = Annotated[str | None, _option("--tokens-per-month", "N", "The same per calendar month.")]
Background = Annotated[bool | None, _option("--background/--no-background", "", "Make all of the key's requests background work.")]


def register(app: typer.Typer) -> None:
    keys = typer.Typer(no_args_is_help=True, help="Create, limit and revoke the keys with which clients call the gateways.")
    keys.command(epilog=examples("roost api-keys create ada", "roost api-keys create ci --model small --expires 30d"))(create)
    keys.command(name="list", epilog=examples("roost api-keys list"))(list_keys)
    keys.command(name="set", epilog=examples("roost api-keys set ci --model small --model large --expires never"))(set_key)
    keys.command(epilog=examples("roost api-keys revoke ada"))(revoke)
    app.add_typer(keys, name="api-keys")
    tenants = typer.Typer(no_args_is_help=True, help="Set the fair shares and limits of the teams that share the cluster.")
    tenants.command(name="set", epilog=examples("roost tenants set research weight=3 at_once=64"))(set_tenant)
    tenants.command(name="list", epilog=examples("roost tenants list"))(list_tenants)
    tenants.command(name="remove", epilog=examples("roost tenants remove research"))(remove_tenant)
    app.add_typer(tenants, name="tenants")


@calls_cluster
def create(
    name: KeyName,
    *,
    connection: Connection,
    model: Models = None,
    tenant: Tenant = None,
    expires: Expires = None,
    role: KeyRole = None,
    tokens_per_day: PerDay = None,
    tokens_per_month: PerMonth = None,
    background: Background = None,
    as_json: AsJson = False,
) -> None:
    """Create a key and print it, once. It is valid at every gateway."""

    async def main() -> None:
        settings = _changed(
            {},
            models=await _split_lists(connection, model),
            tenant=tenant,
            expires=expires,
            role=role,
            tokens_per_day=tokens_per_day,
            tokens_per_month=tokens_per_month,
            background=background,
        )
        async with connection.client() as client:
            result = await client.admin.put(KEY, name, settings)
        if as_json:
            show_written(result, (), as_json=True)
        else:
            print_secret(result.secret)
            print_stderr(f"Created the key {name}. It cannot be shown again.{_expiry_note(result.entry)}")
            show_warnings(result.warnings)

    run(main, as_json=as_json)


@calls_cluster
def set_key(
    name: KeyName,
    *,
    connection: Connection,
    model: Models = None,
    tenant: Tenant = None,
    expires: Expires = None,
    role: KeyRole = None,
    tokens_per_day: PerDay = None,
    tokens_per_month: PerMonth = None,
    background: Background = None,
    as_json: AsJson = False,
) -> None:
    """Change a key's limits. The key itself stays the same."""

    async def main() -> None:
        async with connection.client() as client:
            entry = await client.admin.get(KEY, name)
            settings = _changed(
                entry.settings,
                models=await _split_lists(connection, model),
                tenant=tenant,
                expires=expires,
                role=role,
                tokens_per_day=tokens_per_day,
                tokens_per_month=tokens_per_month,
                background=background,
            )
            result = await client.admin.put(KEY, name, settings, revision=entry.revision)
        show_written(result, [f"Changed the key {name}.{_expiry_note(result.entry)}"], as_json=as_json)

    run(main, as_json=as_json)


async def _split_lists(connection: Connection, models: list[str] | None) -> list[str] | None:
    """Split each --model at its commas, unless the cluster has a model, alias or group with that whole name."""
    if not models or not any("," in each for each in models):
        return models
    async with connection.client() as client:
        known = {name for each in (await client.state()).models for name in (each.model.name, *each.model.aliases)}
    # An empty name stays, to be rejected: an empty list would allow all models.
    return [name.strip() for each in models for name in ([each] if each in known else each.split(","))]


def _changed(settings: dict[str, Any], **given: Any) -> dict[str, Any]:
    """Apply the options that were given to a key's settings."""
    for key, value in given.items():
        if value in ("", ["*"]):
            settings.pop(key, None)
        elif value is not None and value != []:
            settings[key] = value
    return normalized_key(settings, time.time())


def _expiry_note(key: ConfigEntry) -> str:
    return f" It expires at {_expiry_text(key)} UTC." if "expires" in key.settings else ""


@calls_cluster
def list_keys(*, connection: Connection, as_json: AsJson = False) -> None:
    """List the keys, and how much of their quotas is used. Tokens in a gateway's --tokens file are not among them."""

    async def main() -> None:
        async with connection.client() as client:
            keys = await client.admin.entries(KEY)
            used = await client.records.quotas_used(keys, time.time())
        if as_json:
            print_json({"keys": [{**entry_json(key), "used": {**used.get(key.name, {})}} for key in keys]})
            return
        rows = table("NAME", "STARTS WITH", "ROLE", "TENANT", "MODELS", "EXPIRES (UTC)", "QUOTA USED", optional=("STARTS WITH",))
        for key in keys:
            settings = key.settings
            models = ", ".join(settings.get("models", ["all"]))
            rows.add_row(
                key.name,
                key.details["starts_with"],
                settings.get("role", "client") + (", background" if settings.get("background") else ""),
                settings.get("tenant") or "-",
                models,
                _expiry_text(key),
                _quota_text(settings, used.get(key.name, {})),
            )
        console_for_stdout().print(rows)

    run(main, as_json=as_json)


def _quota_text(settings: dict[str, Any], used: dict[str, int]) -> str:
    def line(field: str, period: str) -> str:
        return f"{f'{used[field]:,}' if field in used else '?'} of {settings[field]:,} {period}"

    return "\n".join(line(field, period) for field, period in zip(QUOTAS, ("today", "this month"), strict=True) if field in settings) or "-"


def _expiry_text(key: ConfigEntry) -> str:
    unix_s = parse_time(key.settings["expires"], "expires") if "expires" in key.settings else 0.0
    return f"{time_text(unix_s)} (expired)" if 0 < unix_s < time.time() else time_text(unix_s)


@calls_cluster
def revoke(name: KeyName, *, connection: Connection) -> None:
    """Revoke a key. Connected gateways reject it at once, and end its running requests within 5 s."""

    async def main() -> None:
        async with connection.client() as client:
            warnings = await client.admin.delete(KEY, name)
        print(printable(f"Revoked the key {name}."))
        show_warnings(warnings)

    run(main)


@calls_cluster
def set_tenant(name: TenantName, assignments: Assignments = None, *, connection: Connection, as_json: AsJson = False) -> None:
    """Create or change a tenant. Its settings are weight, priority, requests_per_s, at_once, waiting and background."""

    async def main() -> None:
        async with connection.client() as client:
            entry = await _find_tenant(client.admin, name)
            result = await client.admin.put(TENANT, entry.name, assigned(entry, assignments), revision=entry.revision)
        show_written(result, [f"{'Changed' if entry.revision else 'Created'} the tenant {entry.name}."], as_json=as_json)

    run(main, as_json=as_json)


async def _find_tenant(admin: AdminClient, name: str) -> ConfigEntry:
    """Return the tenant's entry, or an empty one. `others` is found in any case."""
    tenants = {tenant.name: tenant for tenant in await admin.entries(TENANT)}
    if name not in tenants and setting_name(name) == OTHERS:
        name = max((each for each in tenants if setting_name(each) == OTHERS), default=OTHERS)  # lower case sorts last
    return tenants.get(name) or ConfigEntry(TENANT, name)


@calls_cluster
def list_tenants(*, connection: Connection, as_json: AsJson = False) -> None:
    """List the tenants and their limits, where 0 means none."""

    async def main() -> None:
        async with connection.client() as client:
            tenants = await client.admin.entries(TENANT)
        if as_json:
            print_json({"tenants": [entry_json(tenant) for tenant in tenants]})
            return
        rows = table("NAME", "ORIGIN", *map(str.upper, TenantLimits._fields))
        for tenant in tenants:
            try:
                rows.add_row(tenant.name, tenant.origin, *map(_limit_text, stored_limits(tenant.settings)))
            except InvalidField as error:
                show_warnings([f"The tenant {tenant.name} is not enforced: {error}"])
        console_for_stdout().print(rows)

    run(main, as_json=as_json)


def _limit_text(value: float) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:.10g}"


@calls_cluster
def remove_tenant(name: TenantName, *, connection: Connection) -> None:
    """Remove a tenant's settings. Its keys stay valid, with the limits of `others`."""

    async def main() -> None:
        async with connection.client() as client:
            warnings = await client.admin.delete(TENANT, (await _find_tenant(client.admin, name)).name)
        print(printable(f"Removed the tenant {name}."))
        show_warnings(warnings)

    run(main)
