"""Let a command take a model's name in any case."""

from collections.abc import Awaitable, Callable

from roost.client.client import RoostClient
from roost.cluster.errors import UnknownModel
from roost.cluster.models.listing import owners_of
from roost.cluster.names import spelled


async def in_any_case[T](client: RoostClient, name: str, call: Callable[[str], Awaitable[T]]) -> T:
    """Return the result of `call` for a model's name or, if that is unknown, for the one name that differs from it only in case."""
    try:
        return await call(name)
    except UnknownModel:
        if (known := spelled(name, owners_of(await client.models()))) == name:
            raise
    return await call(known)
