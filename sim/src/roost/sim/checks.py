"""Validate the simulator's arguments. Each error names the parameter and the value given."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from numbers import Integral, Real  # numpy's are these, too
from typing import Final

from roost.cluster.memory.pools import MAX_GPUS
from roost.cluster.view import MAX_WORKERS
from roost.sim.batching.server import BatchingServer, Servers
from roost.sim.load.agents import AgentLoop
from roost.sim.load.arrivals import Arrivals, ClosedLoop
from roost.sim.load.clients import Delays
from roost.sim.load.distributions import Distribution, Popularity, as_distribution
from roost.sim.planes.report_links import Reports
from roost.sim.prefix_trace import PrefixTrace
from roost.sim.workers.storage import Storage
from roost.sim.workload import Ask, Tokens
from roost.worker.core.cache.eviction import EVICTIONS

PLANES: Final = ("central", "gossip", "hybrid")


def check_integer(name: str, value: object, *, least: int, most: int | None = None) -> None:
    """Raise ValueError unless `value` is an integer from `least` to `most`."""
    if isinstance(value, bool) or not isinstance(value, Integral) or value < least or (most is not None and int(value) > most):
        wanted = f"{least} or more" if most is None else f"{least}-{most}"
        raise ValueError(f"{name} must be a whole number, {wanted} (got {value!r})")


def check_range(name: str, value: object, low: float, high: float = math.inf, *, is_open: bool = False) -> None:
    """Raise ValueError unless `value` is a finite number from `low` to `high`. `is_open` excludes `low` itself."""
    if not isinstance(value, Real) or not math.isfinite(value) or not low <= float(value) <= high or (is_open and value == low):
        if math.isfinite(high):
            wanted = f"{low:g}-{high:g}"
        elif is_open:
            wanted = f"more than {low:g}"
        else:
            wanted = f"{low:g} or more"
        raise ValueError(f"{name} must be {wanted} (got {value!r})")


def check_choice(name: str, value: str, allowed: tuple[str, ...]) -> None:
    """Raise ValueError unless `value` is in `allowed`."""
    if value not in allowed:
        raise ValueError(f"{name} must be one of {', '.join(allowed)} (got {value!r})")


def check_type(name: str, value: object, kind: type) -> None:
    """Raise ValueError unless `value` is an instance of `kind`."""
    if not isinstance(value, kind):
        raise ValueError(f"{name} must be {kind.__name__}(...) (got {value!r})")  # noqa: TRY004  # every invalid argument raises ValueError


_AT_LEAST_ONE: Final = partial(check_integer, least=1)
_NOT_NEGATIVE: Final = partial(check_range, low=0.0)
_RULES: Final[Mapping[str, Callable[..., None]]] = frozendict({
    "workers": partial(check_integer, least=1, most=MAX_WORKERS),  # the size limit of a scheduler's view
    "slots": _AT_LEAST_ONE,
    "gpus": partial(check_integer, least=0, most=MAX_GPUS),
    "gpu_bytes": _AT_LEAST_ONE,
    "host_bytes": _AT_LEAST_ONE,
    "queue_capacity": _AT_LEAST_ONE,
    "max_attempts": _AT_LEAST_ONE,
    "requests": _AT_LEAST_ONE,
    "entries": partial(check_integer, least=0),
    "staleness_s": _NOT_NEGATIVE,
    "sample_s": _NOT_NEGATIVE,
    "gossip_interval_s": _NOT_NEGATIVE,
    "time_scale": _NOT_NEGATIVE,
    "timeout_s": partial(check_range, low=0.0, is_open=True),
    "duration_s": partial(check_range, low=0.0, is_open=True),
    "first_token_share": partial(check_range, low=0.0, high=1.0),
    "reports": partial(check_type, kind=Reports),
    "delays": partial(check_type, kind=Delays),
    "tokens": partial(check_type, kind=Tokens),
    "popularity": partial(check_type, kind=Popularity),
    "plane": partial(check_choice, allowed=PLANES),
    "eviction": partial(check_choice, allowed=tuple(EVICTIONS)),
    "gossip_model": partial(check_choice, allowed=("auto", "protocol", "drawn")),
})  # fmt: skip


def check(**arguments: object) -> None:
    """Validate simulator parameters, passed by name. None values are skipped. Raises ValueError."""
    for name, value in arguments.items():
        if value is not None:
            _RULES[name](name, value)


def check_storage(storage: Storage, host_bytes: int | None, *, has_gpus: bool) -> None:
    """Raise ValueError if the simulated disk or sleep mode settings are invalid."""
    check_type("storage", storage, Storage)
    if storage.disk_bytes is not None:
        check_integer("storage.disk_bytes", storage.disk_bytes, least=1)
    for name in ("hub_bytes_per_s", "peer_bytes_per_s"):
        check_range(f"storage.{name}", getattr(storage, name), 0.0, is_open=True)
    if storage.sleep is None:
        return
    if not has_gpus:
        raise ValueError("storage.sleep needs gpus: a sleeper leaves its GPUs")
    least_bytes = max(host_bytes or 1, storage.sleep.physics.system_bytes)
    check_integer("storage.sleep.ram_bytes", storage.sleep.ram_bytes, least=least_bytes)
    for name, number in asdict(storage.sleep.physics).items():
        check_range(f"storage.sleep.physics.{name}", number, 0.0, is_open=name.endswith("per_s"))


def check_arrivals(arrivals: Arrivals | ClosedLoop | AgentLoop | Distribution | None, trace: Iterable[Ask] | PrefixTrace | None) -> None:
    """Raise ValueError unless exactly one of `arrivals` and `trace` is given, and `arrivals` has a supported type."""
    if (arrivals is None) == (trace is None):
        raise ValueError("give either arrivals or a trace")
    if not (arrivals is None or isinstance(arrivals, Distribution | ClosedLoop | AgentLoop) or hasattr(arrivals, "times")):
        raise ValueError(f"arrivals must be poisson(rate), gamma(rate, cv), a distribution of gaps, ... (got {arrivals!r})")


def check_prefix_trace(trace: PrefixTrace) -> None:
    """Raise ValueError if a setting of the replay is invalid."""
    if trace.requests and trace.conversations:
        raise ValueError("trace: give either requests or conversations")
    check_range("trace.speed", trace.speed, 0.0, is_open=True)
    check_range("trace.ramp_s", trace.ramp_s, 0.0)
    check_integer("trace.agents", trace.agents, least=1)
    check_integer("trace.system_tokens", trace.system_tokens, least=0)
    if trace.max_prompt_tokens is not None:
        check_integer("trace.max_prompt_tokens", trace.max_prompt_tokens, least=1)
    if trace.max_pause_s is not None:
        check_range("trace.max_pause_s", trace.max_pause_s, 0.0)


def checked_servers(server: BatchingServer | Servers | None, workers: int, *, has_service: bool, has_prefixes: bool) -> Servers:
    """Return each worker's or some models' batching server, or none. A trace with prefixes gets the default one. Raises ValueError."""
    if server is None:
        return [BatchingServer()] * workers if has_prefixes and not has_service else ()
    if isinstance(server, Mapping):
        _check_servers(server.values())
        return server
    if has_service:
        raise ValueError("give either server or service: a batching server computes its times from token counts")
    servers = server if isinstance(server, Sequence) else [server] * workers
    if len(servers) != workers:
        raise ValueError(f"server lists {len(servers)} servers but there are {workers} workers")
    _check_servers(servers)
    return servers


def _check_servers(servers: Iterable[BatchingServer]) -> None:
    for each in servers:
        check_type("server", each, BatchingServer)
        for name in ("cache_tokens", "chunk_tokens"):
            check_integer(f"server.{name}", getattr(each, name), least=1)
        for name in ("kv_token_bytes", "fixed_bytes"):
            check_integer(f"server.{name}", getattr(each, name), least=0)
        for name in ("step_s", "token_s", "attend_s", "read_s", "slowness"):
            check_range(f"server.{name}", getattr(each, name), 0.0)


def as_duration(name: str, value: object) -> Distribution:
    """Return a distribution of durations; a plain number means a constant. Raises ValueError."""
    if isinstance(value, Distribution):
        return value
    if not isinstance(value, Real):
        # every invalid argument raises ValueError
        raise ValueError(f"{name} must be a distribution or a number of seconds (got {value!r})")  # noqa: TRY004
    check_range(name, value, 0.0)
    return as_distribution(float(value))


def checked_trace(trace: Iterable[Ask], models: int) -> Iterator[Ask]:
    """Yield a trace's requests. Raises ValueError at the first one that is out of order or names an unknown model."""
    last_s = 0.0
    for number, request in enumerate(trace):
        if not last_s <= request.at_s < math.inf:
            raise ValueError(f"trace: request {number} arrives at {request.at_s!r} s, after one at {last_s!r} s; sort the trace by time")
        if not 0 <= request.model < models:
            raise ValueError(f"trace: request {number} is for model {request.model}, but there are {models} models, numbered from 0")
        last_s = request.at_s
        yield request
