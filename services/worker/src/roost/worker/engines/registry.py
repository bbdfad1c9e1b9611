"""Create the installed engines. Each is registered under the entry point `roost.engines`, by its name in models.toml."""

from collections.abc import Mapping
from pkgutil import resolve_name

from roost.cluster.errors import message_of
from roost.cluster.model_spec import engine_kind, engine_names
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.context import EngineContext
from roost.worker.engines.interface import Engine

log = get_logger()


def build_engines(context: EngineContext) -> Mapping[str, Engine]:
    """Create one engine of each kind, without loading anything. A broken plug-in is logged and left out, so that the others still run."""
    engines: dict[str, Engine] = {}
    for name in engine_names():
        try:
            engines[name] = resolve_name(engine_kind(name).factory)(context)
        except Exception as error:  # noqa: BLE001 - third-party code
            log.warning("engine_unavailable", engine=name, why=message_of(error))
    return engines
