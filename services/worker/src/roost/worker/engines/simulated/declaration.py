"""What the `simulated` engine accepts in models.toml."""

from typing import Final

from roost.cluster.model_spec import EngineKind, ModelSpec
from roost.cluster.models.options import OptionRule
from roost.cluster.models.sources import bad_source
from roost.worker.core.published_speeds import BANDWIDTH_BY_TIER, TIMES_BY_PROFILE


def _check(spec: ModelSpec) -> None:
    if spec.source != "published":
        raise bad_source(spec.source, spec.engine, '"published"')


KIND: Final = EngineKind(
    factory="roost.worker.engines.simulated.engine:create",
    check=_check,
    keys=("gpus",),
    lacks_pictures=lambda _: True,
    data_options=frozenset({"tier", "profile", "seed", "time_scale"}),
    options={
        "tier": OptionRule(choices=tuple(BANDWIDTH_BY_TIER), meaning="The storage that it loads from."),
        "profile": OptionRule(choices=tuple(TIMES_BY_PROFILE), meaning="The published token timings to follow."),
        "seed": OptionRule(0, 2**32 - 1, meaning="Varies its placeholder text."),
        "time_scale": OptionRule(0.0, 1000.0, is_whole=False, meaning="Multiplies all its times."),
    },
)
