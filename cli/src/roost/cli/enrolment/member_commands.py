"""`roost join-token` and `roost nodes`: decide which machines may join a cluster, and stay in it."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from roost.cli.certificates import utc_text
from roost.cli.enrolment.arguments import CLUSTER_DIR, ClusterDir, duration_s, state_folder
from roost.cli.enrolment.join_token import JOIN_PREFIX
from roost.cli.options import AsJson, examples
from roost.cli.output.table import TextTable
from roost.cli.output.tables import console_for_stdout
from roost.cli.runner import Json, print_json, print_secret, require_extras, run
from roost.cluster.errors import InvalidField
lazy from roost.cli.enrolment.first_machine import create_join_line, saved_config
lazy from roost.cli.enrolment.removal import remove_machine
lazy from roost.cli.enrolment.state import StateFolder


def register(app: typer.Typer) -> None:
    tokens = typer.Typer(no_args_is_help=True, help="Create, list and revoke the tokens for `roost join`, on the first machine.")
    tokens.command(name="create", epilog=examples("roost join-token create --ttl 1h"))(create_token)
    tokens.command(name="list", epilog=examples("roost join-token list"))(list_tokens)
    tokens.command(name="revoke", epilog=examples("roost join-token revoke 3f9a1c07"))(revoke_token)
    app.add_typer(tokens, name="join-token")
    nodes = typer.Typer(no_args_is_help=True, help="List and remove the machines that have joined, on the first machine.")
    nodes.command(name="list", epilog=examples("roost nodes list"))(list_nodes)
    nodes.command(name="remove", epilog=examples("roost nodes remove gpu-1"))(remove_node)
    app.add_typer(nodes, name="nodes")


def create_token(
    *,
    ttl: Annotated[str, typer.Option("--ttl", metavar="TIME", help="How long machines can join with it, such as 30m or 7d.")] = "24h",
    folder: ClusterDir = CLUSTER_DIR,
) -> None:
    """Create a join token and print the `roost join` line. Any number of machines can use it until it expires."""

    async def main() -> None:
        state = _cluster_folder(folder)
        print_secret(create_join_line(state, duration_s(ttl, "ttl", 1)))

    run(main)


def list_tokens(*, folder: ClusterDir = CLUSTER_DIR, as_json: AsJson = False) -> None:
    """List the join tokens, without their secrets."""

    async def main() -> None:
        with _cluster_folder(folder).registry() as registry:
            rows = [(key, each.status(time.time()), utc_text(each.expires_at)) for key, each in registry.tokens.items()]
        _print_rows("tokens", ("id", "status", "expires"), rows, as_json=as_json)

    run(main, as_json=as_json)


def revoke_token(
    token_id: Annotated[str, typer.Argument(metavar="ID", help="The ID from `roost join-token list`, or the token.", show_default=False)],
    *,
    folder: ClusterDir = CLUSTER_DIR,
) -> None:
    """Revoke a join token. Machines that have joined with it stay; see `roost nodes`."""

    async def main() -> None:
        key, state = token_id.removeprefix(JOIN_PREFIX).partition(".")[0], _cluster_folder(folder)
        with state.registry() as registry:
            if key not in registry.tokens:
                raise InvalidField("id", f"there is no join token {key[:8]!r}; see `roost join-token list`")
            registry.tokens[key].is_revoked = True
            state.audit("join_token_revoked", token_id=key)
        print(f"Revoked the join token {key}.")

    run(main)


def list_nodes(*, folder: ClusterDir = CLUSTER_DIR, as_json: AsJson = False) -> None:
    """List the machines that have joined, with the token that each used and its certificate's expiry."""

    async def main() -> None:
        with _cluster_folder(folder).registry() as registry:
            rows = [(name, ",".join(each.hosts), each.token_id, utc_text(each.expires_at)) for name, each in registry.nodes.items()]
        _print_rows("nodes", ("name", "hosts", "token_id", "expires"), rows, as_json=as_json)

    run(main, as_json=as_json)


def remove_node(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name from `roost nodes list`.", show_default=False)],
    *,
    folder: ClusterDir = CLUSTER_DIR,
) -> None:
    """Remove a machine. The cluster closes its connections within seconds, and refuses its certificates and its join token."""

    async def main() -> None:
        state = _cluster_folder(folder)
        token_ids = remove_machine(state, name)
        print(f"Removed {name}, and revoked its certificates.")
        for token_id in token_ids:
            print(f"Revoked its join token {token_id}. For another machine, run: roost join-token create")

    run(main)


def _cluster_folder(folder: Path) -> StateFolder:
    """Open the state folder of `roost init`. Raises InvalidField if the folder holds no cluster."""
    require_extras("roost.coordinator")
    state = state_folder(folder)
    saved_config(state)
    return state


def _print_rows(key: str, columns: Sequence[str], rows: Sequence[Sequence[str]], *, as_json: bool) -> None:
    if as_json:
        objects: list[Json] = [dict(zip(columns, row, strict=True)) for row in rows]
        print_json({key: objects})
        return
    shown = TextTable([column.upper() for column in columns], is_compact=True)
    for row in rows:
        shown.add_row(*row)
    console_for_stdout().print(shown)
