"""Convert any exception from an engine into the failure of one model or one request.

Engines run third-party code that may raise anything, and one model must not crash the worker. These wrappers therefore catch `Exception`.
Expected errors pass through; others are logged once with their traceback and wrapped.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Final, Protocol, TypeGuard, cast

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed, RoostError, message_of
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.in_process.response import respond
from roost.worker.engines.interface import (
    Engine,
    Events,
    Forwarding,
    Generating,
    HasModes,
    LoadedModel,
    OwnsCache,
    Resume,
    ServerLoad,
    UnloadFailed,
)
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.wrapped_model import WrappedModel

COUNT_TIMEOUT_S: Final = 30.0

log = get_logger()
_implements: Callable[..., bool] = cache(issubclass)  # a protocol checks a class in Python each time


class Closable(Protocol):
    """Something that the worker must close to free its resources: a loaded model or an engine."""

    async def close(self) -> None: ...


async def load(engine: Engine, spec: ModelSpec) -> LoadedModel:
    """Call `Engine.load`, converting every error to ModelLoadFailed."""
    _check_args(spec)
    try:
        return await engine.load(spec)
    except ModelLoadFailed:
        raise
    except (OSError, MemoryError) as error:
        raise ModelLoadFailed(spec.name, message_of(error)) from error
    except Exception as error:
        log.exception("model_load_broke", model=spec.name, engine=spec.engine)
        raise ModelLoadFailed(spec.name, _describe(error)) from error


async def check(engine: Engine, spec: ModelSpec) -> None:
    """Call `Engine.check`, converting every error to ModelLoadFailed."""
    _check_args(spec)
    try:
        await engine.check(spec)
    except ModelLoadFailed:
        raise
    except OSError as error:
        raise ModelLoadFailed(spec.name, message_of(error)) from error
    except Exception as error:
        log.exception("model_check_broke", model=spec.name, engine=spec.engine)
        raise ModelLoadFailed(spec.name, _describe(error)) from error


def _check_args(spec: ModelSpec) -> None:
    try:
        spec.check_args()
    except InvalidField as error:
        raise ModelLoadFailed(spec.name, str(error)) from error


def start(model: LoadedModel | WrappedModel, request: UpstreamBody, request_id: str, resume: Resume | None = None) -> Events:
    """Start a request on a model. Pass any unexpected error of its events to `failure`."""
    if _implements(type(model), Forwarding):
        return cast("Forwarding", model).forward(request, request_id, resume)
    return respond(cast("Generating", model), request, request_id, resume)


async def server_load(model: OwnsCache, name: str) -> ServerLoad | None:
    """Call `OwnsCache.server_load`. After an error, the load stays unknown."""
    try:
        return await model.server_load()
    except Exception:
        log.exception("server_load_not_read", model=name)
        return None


async def cache_tokens(model: OwnsCache, name: str) -> int | None:
    """Call `OwnsCache.cache_tokens`. After an error, the size stays unknown."""
    try:
        return await model.cache_tokens()
    except Exception:
        log.exception("cache_size_not_read", model=name)
        return 0


async def prompt_tokens(model: object, request: UpstreamBody) -> int:
    """Call `OwnsCache.prompt_tokens`. After an error, the length stays unknown; the request itself then meets the cause."""
    if not isinstance(model, OwnsCache):
        return 0
    with suppress(RoostError, TimeoutError):
        async with asyncio.timeout(COUNT_TIMEOUT_S):
            return await model.prompt_tokens(request)
    return 0


def has_modes(model: object) -> TypeGuard[HasModes]:
    """Return whether some requests may need the model to restart."""
    return _implements(type(model), HasModes)


def failure(name: str, error: Exception) -> EngineFailed:
    """Log an unexpected error of a request to the model `name`, and return it as EngineFailed."""
    log.error("generation_broke", model=name, exc_info=error)
    return EngineFailed(name, _describe(error))


async def wait_lost(model: LoadedModel, name: str) -> str:
    """Wait until the model becomes unusable, as when its process dies, and return why. An engine exception is returned as the reason."""
    try:
        return await model.wait_lost()
    except Exception as error:
        log.exception("model_watch_broke", model=name)
        return _describe(error)


async def close(closable: Closable, name: str) -> None:
    """Close a model or engine. UnloadFailed propagates; any other error is logged and suppressed."""
    try:
        await closable.close()
    except UnloadFailed:
        raise
    except Exception:
        log.exception("close_broke", name=name)


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"
