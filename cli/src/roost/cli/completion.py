"""Shell tab completion for model names, worker names and request IDs, fetched from the cluster."""

import asyncio
import inspect
from typing import Annotated, Final
lazy from collections.abc import Awaitable, Callable

import typer

from roost.cli.connection import connection_of
from roost.cluster.errors import RoostError
lazy from roost.client import RoostClient

COMPLETION_TIMEOUT_S: Final = 2.0  # longest acceptable wait for tab completion


def models(context: typer.Context, incomplete: str) -> list[str]:
    """Complete a model name. Returns nothing if the cluster is unreachable."""
    state = _query_cluster(context, lambda client: client.state())
    return [] if state is None else [each.model.name for each in state.models if each.model.name.startswith(incomplete)]


def workers(context: typer.Context, incomplete: str) -> list[str]:
    """Complete a worker name. Returns nothing if the cluster is unreachable."""
    state = _query_cluster(context, lambda client: client.state())
    return [] if state is None else [each.state.node_id for each in state.workers if each.state.node_id.startswith(incomplete)]


def requests(context: typer.Context, incomplete: str) -> list[str]:
    """Complete a recent request ID, newest first. Returns nothing if the call fails."""
    decisions = _query_cluster(context, lambda client: client.explain()) or ()
    names = dict.fromkeys(each.request_id for each in reversed(decisions))
    return [name for name in names if name.startswith(incomplete)]


def _query_cluster[T](context: typer.Context, query: Callable[[RoostClient], Awaitable[T]]) -> T | None:
    """Run `query` for tab completion, using the connection options typed so far. Return None on error."""
    given = {name: context.params.get(name) for name in inspect.signature(connection_of).parameters}

    async def main() -> T:
        async with connection_of(**{name: value for name, value in given.items() if value}).client(
            timeout_s=COMPLETION_TIMEOUT_S
        ) as client:
            return await query(client)

    try:
        return asyncio.run(main())
    except RoostError:
        return None


Model = Annotated[
    str,
    typer.Argument(metavar="MODEL", help="Catalogue name of a model (see `roost models`).", show_default=False, autocompletion=models),
]
WorkerName = Annotated[
    str,
    typer.Argument(metavar="WORKER", help="Name of a worker (see `roost state`).", show_default=False, autocompletion=workers),
]
