"""Apply `roost.relay.output_fields` to a request for one model's server. No IO."""

from collections.abc import Collection, Mapping
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec
from roost.relay.output_fields import FieldDialect, Given, engine_fields
from roost.relay.routes import Route
from roost.relay.stream_rules import RANDOM_SEEDS
from roost.worker.engines.server_flags import has_flag
from roost.worker.engines.upstream.server import ServerKind

_ENGINES: Final = {ServerKind.LLAMA_CPP: FieldDialect.LLAMA_CPP, ServerKind.VLLM: FieldDialect.VLLM, ServerKind.SGLANG: FieldDialect.SGLANG}
_SGLANG_SEEDS: Final = "--enable-deterministic-inference"


def is_checked(spec: ModelSpec, kind: ServerKind, route: Route) -> bool:
    """Return whether Roost knows what the server reads on a route. One that the model lists in `options.routes` is the server's own."""
    return kind in _ENGINES and route.path not in spec.extra_routes


def fields_for_engine(spec: ModelSpec, kind: ServerKind, route: Route, names: Collection[str], given: Given) -> Mapping[str, object]:
    """Return the fields to add, so that the server applies all of a request. Raises InvalidField."""
    return engine_fields(_ENGINES[kind], route, names, given) if is_checked(spec, kind, route) else {}


def check_seed(spec: ModelSpec, given: Given) -> None:
    """Raise InvalidField for a caller's seed if the model's server is an SGLang that Roost has started to ignore seeds."""
    if spec.preset != "sglang" or spec.command or _SGLANG_SEEDS in spec.args or has_flag(spec.args, "--config"):
        return
    if given("seed") not in RANDOM_SEEDS and given("temperature") != 0:
        raise InvalidField("seed", f"is ignored by SGLang unless the args of {spec.name} have {_SGLANG_SEEDS}; add that, or leave it out")
