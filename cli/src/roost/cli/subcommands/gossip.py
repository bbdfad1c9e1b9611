"""`roost members` and `roost keys`: gossip membership and encryption keys."""

import asyncio
import base64
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import asdict
from typing import Annotated

import typer

from roost.cli.connection import RECONNECT_S, Connection, calls_cluster
from roost.cli.exits import ExitCode
from roost.cli.options import AsJson, Interval, Timeout, Watch, examples
from roost.cli.output.table import TextTable
from roost.cli.output.tables import console_for_stdout, table
from roost.cli.runner import Json, error_text, print_json, print_secret, print_stderr, run
from roost.client.errors import ClusterUnreachable
from roost.client.gossip import GossipClient, Membership, MemberSnapshot, MemberStatus
from roost.cluster.encodings import decoded
from roost.cluster.errors import InvalidField, RoostError

KEY_BYTES = 32
MAX_KEY_BYTES = 1024  # a valid key file has 44 bytes

Here = Annotated[
    bool,
    typer.Option("--here", help="Apply only to the called sidecar, not to all live ones.", show_default=False),
]
KeyId = Annotated[str, typer.Argument(metavar="KEY_ID", help="Key ID (see `roost keys list`).", show_default=False)]


def register(app: typer.Typer) -> None:
    app.command(epilog=examples("roost members --watch", "roost members --json -c 10.0.0.5:7846"))(members)
    keys = typer.Typer(no_args_is_help=True, help="Show and rotate the keys of an encrypted gossip cluster, on all its sidecars.")
    keys.command(name="generate", epilog=examples("roost keys generate > gossip.key"))(generate_key)
    keys.command(name="list")(list_keys)
    keys.command(name="install", epilog=examples("roost keys install gossip.key"))(install)
    keys.command(name="use")(use)
    keys.command(name="remove")(remove)
    app.add_typer(keys, name="keys")


# --- members --------------------------------------------------------------------------------------


@calls_cluster
def members(
    *,
    watch: Watch = False,
    interval: Interval = 1.0,
    timeout: Timeout = 10.0,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Show the gossip cluster's members as seen by one sidecar (default: 127.0.0.1:7846)."""

    async def main() -> None:
        async with connection.sidecars(timeout_s=timeout) as client:
            if watch:
                await _watch(client, interval, as_json=as_json)
            else:
                _show(await client.members(), as_json=as_json)

    run(main, as_json=as_json)


async def _watch(client: GossipClient, interval_s: float, *, as_json: bool) -> None:
    """Print membership updates until cancelled, reconnecting if the sidecar is unreachable."""
    while True:
        try:
            async with aclosing(client.watch_members(interval_s)) as changes:
                async for change in changes:
                    _show(change, as_json=as_json)
        except ClusterUnreachable as error:
            print_stderr(f"roost: {error_text(error)}")
            await asyncio.sleep(RECONNECT_S)


def _show(membership: Membership, *, as_json: bool) -> None:
    if as_json:
        print_json({"cluster": membership.cluster, "members": [_member_json(member) for member in membership.members]})
    else:
        console_for_stdout().print(_members_table(membership))


def _member_json(member: MemberSnapshot) -> dict[str, Json]:
    return {**asdict(member), "status": member.status.value, "worker": member.worker.value}


def _members_table(membership: Membership) -> TextTable:
    result_table = table("MEMBER", "STATUS", "ADDRESS", "GRPC ADDRESS", "WORKER", "AGE", "EPOCH", right=("AGE", "EPOCH"))
    result_table.optional = ("EPOCH", "AGE")
    for member in membership.members:
        name = f"{member.node_id} (self)" if member.is_self else member.node_id
        age = f"{member.age_s:.1f} s" if member.worker.value != "none" else "-"
        result_table.add_row(
            name, member.status.value, member.address, member.grpc_address or "-", member.worker.value, age, str(member.epoch)
        )
    return result_table


# --- keys -----------------------------------------------------------------------------------------


def generate_key() -> None:
    """Print a new key, for a key file or for `roost keys install`."""
    print_secret(base64.b64encode(secrets.token_bytes(KEY_BYTES)).decode())


@calls_cluster
def list_keys(*, here: Here = False, timeout: Timeout = 10.0, as_json: AsJson = False, connection: Connection) -> None:
    """List each sidecar's key IDs and the key it encrypts with. Key material is never shown."""

    async def names(client: GossipClient) -> str:
        return ", ".join(f"{key.key_id}{' (in use)' if key.is_in_use else ''}" for key in await client.keys()) or "not encrypted"

    _run_on_sidecars(names, connection, here=here, timeout_s=timeout, as_json=as_json)


@calls_cluster
def install(
    file: Annotated[
        typer.FileBinaryRead,
        typer.Argument(metavar="FILE", help="Output of `roost keys generate`; - for stdin.", show_default=False),
    ],
    *,
    here: Here = False,
    timeout: Timeout = 10.0,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Add the key in FILE to every sidecar (rotation step 1)."""
    key = file.read(MAX_KEY_BYTES)

    async def change(client: GossipClient) -> str:
        return _save_result_text(await client.install_key(_decode_key(key)))

    _run_on_sidecars(change, connection, here=here, timeout_s=timeout, as_json=as_json)


@calls_cluster
def use(key_id: KeyId, *, here: Here = False, timeout: Timeout = 10.0, as_json: AsJson = False, connection: Connection) -> None:
    """Make every sidecar encrypt with an installed key (rotation step 2)."""

    async def change(client: GossipClient) -> str:
        return _save_result_text(await client.use_key(key_id))

    _run_on_sidecars(change, connection, here=here, timeout_s=timeout, as_json=as_json)


@calls_cluster
def remove(key_id: KeyId, *, here: Here = False, timeout: Timeout = 10.0, as_json: AsJson = False, connection: Connection) -> None:
    """Remove an unused key from every sidecar (rotation step 3)."""

    async def change(client: GossipClient) -> str:
        return _save_result_text(await client.remove_key(key_id))

    _run_on_sidecars(change, connection, here=here, timeout_s=timeout, as_json=as_json)


def _decode_key(written: bytes) -> bytes:
    try:
        key = base64.b64decode(decoded(written).strip(), validate=True)
    except ValueError as error:  # includes UnicodeDecodeError
        raise InvalidField("key", "is not base64; create one with: roost keys generate") from error
    if len(key) != KEY_BYTES:
        raise InvalidField("key", f"must be {KEY_BYTES} bytes (got {len(key)}); create one with: roost keys generate")
    return key


def _save_result_text(is_saved: bool) -> str:
    return "done" if is_saved else "done, but the key file could not be written; the change is lost on restart"


def _run_on_sidecars(
    action: Callable[[GossipClient], Awaitable[str]], connection: Connection, *, here: bool, timeout_s: float, as_json: bool
) -> None:
    """Run a key management action on every live gossip sidecar and print each result. Exit with 1 if any fails."""

    async def main() -> ExitCode:
        results: dict[str, str] = {}
        failed: list[str] = []
        for name, sidecar in (await _sidecars(connection, here=here, timeout_s=timeout_s)).items():
            try:
                async with sidecar.sidecars(timeout_s=timeout_s) as client:
                    results[name] = await action(client)
            except RoostError as error:
                results[name] = error_text(error)
                failed.append(name)
        if as_json:
            print_json({"results": {**results}, "failed": [*failed]})
        else:
            result_table = table("SIDECAR", "RESULT")
            for name, result in results.items():
                result_table.add_row(name, result)
            console_for_stdout().print(result_table)
        return ExitCode.FAILED if failed else ExitCode.OK

    run(main, as_json=as_json)


async def _sidecars(connection: Connection, *, here: bool, timeout_s: float) -> Mapping[str, Connection]:
    """Return the connection settings of each gossip node that is alive or only suspected of failure, keyed by node name.

    If `here` is set, return only the node that `connection` points to.
    """
    async with connection.sidecars(timeout_s=timeout_s) as client:
        known = (await client.members()).members
    if here:
        return {member.node_id: connection for member in known if member.is_self}
    return {
        member.node_id: Connection([member.grpc_address], connection.tls)
        for member in known
        if member.status in (MemberStatus.ALIVE, MemberStatus.SUSPECT) and member.grpc_address
    }
