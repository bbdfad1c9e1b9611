"""Parse the table of one model, LoRA adapter or group in models.toml."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import (
    COMMAND,
    COMMAND_KEYS,
    LLAMA_SERVER,
    LLAMACPP,
    MAX_CONTEXT_TOKENS,
    OPENAI,
    SIMULATED,
    ModelSpec,
    engine_kind,
)
from roost.cluster.models.groups import DEFAULT_MAX_WAIT_S, ModelGroup
from roost.cluster.models.options import Option, OptionRule, unknown_key
from roost.cluster.models.replica_bounds import NO_REPLICA_BOUNDS, ReplicaBounds
from roost.cluster.models.request_settings import SAMPLING_FIELDS, ModelVariant, RequestSettings
from roost.cluster.models.sources import is_gguf, is_server, normalize_entry
from roost.cluster.names import canonical_name, nearest_names
from roost.cluster.quantities import means_no_limit, parse_count, parse_duration, parse_number
from roost.cluster.setting_names import setting_name, with_setting_names
from roost.cluster.sizes import missing_unit, parse_size
from roost.cluster.values import Table

_REPLICA_KEYS: Final = ("min_copies", "max_copies", "keep_warm")
_KEEP_ALIVE_KEYS: Final = ("idle_unload_s", "cold_start_worth_s")
_DEFINING_KEYS: Final = ("source", "base", *COMMAND_KEYS)  # every entry has at least one
_ADAPTER_KEYS: Final = ("base", "source", "aliases", "sha256", "size", "request")
_ENTRY_KEYS: Final = (
    *_DEFINING_KEYS,
    "engine",
    "exact",
    "aliases",
    "size",
    "gpus",
    "workers",
    "sha256",
    *_KEEP_ALIVE_KEYS,
    *_REPLICA_KEYS,
    "limits",
    "options",
    "request",
    "variants",
)
_REQUEST_KEYS: Final = ("defaults", "forced", "removed", "system")
_LIMIT_KEYS: Final = ("context_tokens", "default_max_tokens", "max_tokens", "parallel")
_ELSEWHERE: Final = {  # what a Modelfile calls these settings
    **{name: f"request.defaults.{name}" for name in (*SAMPLING_FIELDS, "stop")},
    "num_ctx": "limits.context_tokens",
    "num_predict": "request.defaults.max_tokens",
    "system": "request.system",
}
_GROUP_KEYS: Final = ("models", "max_wait_s", "weights")
_PRESET_KEYS: Final = ("program", "env", "host")


def normalized_model(entry: Table) -> dict[str, Any]:
    """Return a model's or an adapter's table as it is stored: with the documented names, numbers as numbers, and lists as lists.

    Raises InvalidField for a number that cannot be read. The readers find all other mistakes.
    """
    normal: dict[str, Any] = with_setting_names(entry, (*_ENTRY_KEYS, *_LIMIT_KEYS))
    _convert(normal, _KEEP_ALIVE_KEYS, _seconds)
    _convert(normal, ("min_copies", "max_copies", "gpus"), parse_count)
    _convert(normal, ("aliases", "workers"), lambda value, _: listed_names(value))
    if isinstance(normal.get("keep_warm"), str):  # a schedule has commas of its own
        normal["keep_warm"] = [normal["keep_warm"]]
    if isinstance(limits := normal.get("limits"), dict):
        normal["limits"] = with_setting_names(limits, _LIMIT_KEYS, "limits.")
        _convert(normal["limits"], ("context_tokens",), _context_tokens, "limits.")
        _convert(normal["limits"], _LIMIT_KEYS, parse_count, "limits.")
    if isinstance(options := normal.get("options"), dict):
        normal["options"] = with_setting_names(options, [setting_name(key) for key in options], "options.")
    return normal


def normalized_group(entry: Table) -> dict[str, Any]:
    """Return a group's table as it is stored, like `normalized_model`."""
    normal: dict[str, Any] = with_setting_names(entry, _GROUP_KEYS)
    _convert(normal, ("max_wait_s",), _seconds)
    _convert(normal, ("models",), lambda value, _: listed_names(value))
    if isinstance(weights := normal.get("weights"), list):
        normal["weights"] = [_plain(parse_number(weight, "weights")) for weight in weights]
    return normal


def _convert(table: dict[str, Any], keys: Iterable[str], parse: Callable[[object, str], object], prefix: str = "") -> None:
    table.update({key: parse(table[key], f"{prefix}{key}") for key in keys if key in table})


def _seconds(value: object, key: str) -> float:
    return 0 if key == "idle_unload_s" and means_no_limit(value) else _plain(parse_duration(value, key))


def _context_tokens(value: object, key: str) -> int:
    """Parse a context's length. A model card's 8K is 8,192, but its 200K is 200,000."""
    tokens = parse_count(value, key)
    if isinstance(value, str) and value.strip()[-1] in "kK":
        raise InvalidField(key, f"{value!r:.80} is ambiguous; write {tokens * 1024 // 1000} or {tokens}")
    return tokens


def _plain(number: float) -> float:
    return int(number) if number.is_integer() else number


def listed_names(value: object) -> object:
    """Split a text into names at its commas, also one in brackets from which a shell has taken the quotes. Return other values as given."""
    if not isinstance(value, str) or not value.strip():
        return value
    text = value.strip()
    return [name.strip() for name in (text[1:-1] if text[0] + text[-1] == "[]" else text).split(",") if name.strip()]


def is_override(name: str, entry: Table) -> bool:
    """Return whether a table only has settings for a model that is defined elsewhere. See `overrides.py`."""
    return entry.keys().isdisjoint((*_DEFINING_KEYS, "engine")) and not _dotted(name, entry)


def read_model(name: str, entry: Table) -> ModelSpec:
    """Parse one model's table. Raises InvalidField, whose field is the key within that table."""
    entry = normalized_model(entry)
    _check_placed(entry)
    if entry.keys().isdisjoint(_DEFINING_KEYS) and (dotted := _dotted(name, entry)):
        raise InvalidField(dotted.removeprefix(f"{name}."), f'a name with dots needs quotes: [models."{dotted}"]')
    if "folders" in entry:
        raise InvalidField("folders", "belongs at the top of the file, before the first table")
    check_keys(entry, _ENTRY_KEYS, "a key of a model")
    if "base" in entry:
        raise InvalidField("base", f'must be the quoted name of a model; a name with dots needs quotes: [models."{name}.base"]')
    entry = normalize_entry(name, entry, may_be_server=entry.keys().isdisjoint(COMMAND_KEYS))
    engine = _engine(entry)
    preset = _string(entry, "preset", "")
    default_context, default_parallel = engine_kind(engine).default_limits(preset)
    limits = check_table(entry.get("limits", {}), "limits")
    check_keys(limits, _LIMIT_KEYS, "a limit", "limits.")
    context_tokens = _limit(limits, "context_tokens", default_context)
    max_tokens = _limit(limits, "max_tokens", context_tokens or MAX_CONTEXT_TOKENS)
    spec = ModelSpec(
        name=name,
        engine=engine,
        source=_string(entry, "source", ""),
        size_bytes=_size(entry, engine),
        context_tokens=context_tokens,
        max_tokens=max_tokens,
        max_parallel=_limit(limits, "parallel", default_parallel),
        sha256=_string(entry, "sha256", ""),
        idle_unload_s=parse_duration(entry.get("idle_unload_s", 0), "idle_unload_s"),
        stays_when_idle=entry.get("idle_unload_s") == 0,
        cold_start_worth_s=parse_duration(entry.get("cold_start_worth_s", 0), "cold_start_worth_s"),
        aliases=_names(entry, "aliases", '["llama3"]'),
        copies=ReplicaBounds(
            _count(entry, "min_copies"), _count(entry, "max_copies"), _names(entry, "keep_warm", '["* 8-17 * * mon-fri"]')
        ),
        options=_options(check_table(entry.get("options", {}), "options"), engine_kind(engine).options),
        command=_arguments(entry, "command"),
        args=_arguments(entry, "args"),
        stop_command=_arguments(entry, "stop_command"),
        preset=preset,
        gpus=_count(entry, "gpus") if "gpus" in entry else None,
        workers=_names(entry, "workers", '["gpu-1", "large-*"]'),
        request=_request_settings(entry.get("request", {}), "request"),
        variants=tuple(_variant(*each) for each in check_table(entry.get("variants", {}), "variants").items()),
    )
    if _is_exact(entry, engine):
        spec = replace(spec, is_exact=True, max_parallel=1, gpus=spec.gpus or 0)
    if "parallel" not in limits and (parallel := engine_kind(engine).default_parallel(spec)) != spec.max_parallel:
        spec = replace(spec, max_parallel=parallel)
    if "parallel" not in limits and not spec.is_exact and engine_kind(engine).can_grow_slots(spec):
        spec = replace(spec, slot_limit=spec.max_parallel)
    if "context_tokens" not in limits and engine_kind(engine).can_grow_context(spec):
        spec = replace(spec, grows_context=True, max_tokens=_limit(limits, "max_tokens", MAX_CONTEXT_TOKENS))
    elif context_tokens and max_tokens > context_tokens:
        raise InvalidField("limits.max_tokens", f"is {max_tokens}, which exceeds the context of {context_tokens} tokens")
    return replace(spec, default_max_tokens=_limit(limits, "default_max_tokens", 0)) if "default_max_tokens" in limits else spec


def _check_placed(entry: Table) -> None:
    """Raise InvalidField for a setting that belongs in one of a model's inner tables."""
    for key in entry:
        if key in _LIMIT_KEYS:
            raise InvalidField(key, f"belongs in limits: write limits.{key} = ... or limits = {{ {key} = ... }}")
        if key in _ELSEWHERE:
            raise InvalidField(key, f"is not a key of a model; write {_ELSEWHERE[key]}")


def _request_settings(given: object, key: str, other_keys: tuple[str, ...] = ()) -> RequestSettings:
    table = with_setting_names(check_table(given, key), (*_REQUEST_KEYS, *other_keys), f"{key}.")
    check_keys(table, (*_REQUEST_KEYS, *other_keys), "a request setting; a request's fields belong under defaults or forced", f"{key}.")
    try:
        return RequestSettings(
            check_table(table.get("defaults", {}), "defaults"),
            check_table(table.get("forced", {}), "forced"),
            _names({"removed": listed_names(table.get("removed", []))}, "removed", '["top_k"]'),
            _string(table, "system", ""),
        )
    except InvalidField as error:
        raise InvalidField(f"{key}.{error.field}".rstrip("."), error.problem) from error


def _variant(name: str, given: object) -> ModelVariant:
    request, key = _request_settings(given, f"variants.{name}", ("aliases",)), f"variants.{name}.aliases"
    return ModelVariant(name, request, _names({key: listed_names(check_table(given, key).get("aliases", []))}, key, '["fast"]'))


def read_preset(name: str, table: Table) -> Table:
    """Validate how this machine starts a preset's server, and return that as a model's options. Raises InvalidField."""
    table = with_setting_names(table, _PRESET_KEYS)
    check_keys(table, _PRESET_KEYS, "a key of a preset")
    try:
        read_model(name, {"preset": name, "source": "path:model.gguf", "options": table})
    except InvalidField as error:
        raise InvalidField(error.field.removeprefix("options.").removeprefix("preset"), error.problem) from error
    return table


def with_preset(entry: Table, presets: Mapping[str, Table]) -> Table:
    """Add this machine's `[presets.NAME]` to the options of a model that has that preset and no command. The model's own options win."""
    local = None if "command" in entry else presets.get(str(entry.get("preset")))
    if local is None:
        return entry
    options = check_table(entry.get("options", {}), "options")
    env = {**check_table(local.get("env", {}), "env"), **check_table(options.get("env", {}), "options.env")}
    return {**entry, "options": {**local, **options, "env": env}}


def base_model_of(entry: Table, models: Mapping[str, ModelSpec], by_alias: Mapping[str, str], adapters: Iterable[str]) -> ModelSpec:
    """Return the spec of the base model named by the `base` key of a LoRA adapter's entry. Raises InvalidField."""
    name = _string(entry, "base")
    if name in adapters:
        raise InvalidField("base", f"{name!r} is itself an adapter; name the model that it is loaded into")
    base = models.get(canonical_name(name, models, by_alias))
    if base is None:
        nearest = nearest_names(name, models)
        raise InvalidField("base", f"{name[:80]!r} is not listed; {f'did you mean {nearest[0]}?' if nearest else 'add its entry'}")
    if engine_kind(base.engine).check_adapter is None:
        fix = f'use the {LLAMA_SERVER} engine, or preset = "vllm" or "sglang"'
        raise InvalidField("base", f"{base.name!r} runs on the {base.engine} engine, which has no LoRA adapters; {fix}")
    return base


def read_adapter(name: str, entry: Table, base: ModelSpec) -> ModelSpec:
    """Parse a LoRA adapter's table. The adapter gets the engine, limits and options of `base`. Raises InvalidField."""
    entry = normalized_model(entry)
    for key in entry:
        if key not in _ADAPTER_KEYS and key in (*_ENTRY_KEYS, *_LIMIT_KEYS):
            raise InvalidField(key, f"does not apply to an adapter, which runs inside its base model; set it on {base.name!r}")
    check_keys(entry, _ADAPTER_KEYS, "a key of an adapter")
    entry = normalize_entry(name, entry, may_be_server=False)
    return replace(
        base,
        name=name,
        base=base.name,
        source=_string(entry, "source"),
        sha256=_string(entry, "sha256", ""),
        size_bytes=_size(entry, base.engine),
        aliases=_names(entry, "aliases", '["support"]'),
        options=frozendict({key: value for key, value in base.options.items() if key != "mmproj"}),
        copies=NO_REPLICA_BOUNDS,
        idle_unload_s=0.0,
        stays_when_idle=False,
        cold_start_worth_s=0.0,
        gpus=None,
        has_adapters=False,
        request=_request_settings(entry.get("request", {}), "request"),
        variants=(),
    )


def read_group(name: str, entry: Table) -> ModelGroup:
    """Parse a group's table. Raises InvalidField."""
    for key, value in entry.items():
        if isinstance(value, dict) and "models" in value:
            raise InvalidField(key, f'a name with dots needs quotes: [groups."{name}.{key}"]')
    normal = normalized_group(entry)
    check_keys(normal, _GROUP_KEYS, "a key of a group")
    if not isinstance(weights := normal.get("weights", []), list):
        raise InvalidField("weights", f"must be a list with one number per model, such as [95, 5] (got {weights!r:.80})")
    max_wait_s = float(normal.get("max_wait_s", DEFAULT_MAX_WAIT_S))
    return ModelGroup(_names(normal, "models", '["large", "small"]'), max_wait_s, tuple(map(float, weights)))


def _engine(entry: Table) -> str:
    """Return a model entry's `engine` key or, if unset, infer the inference engine from its command, GGUF file or server URL."""
    if "engine" in entry:
        engine = _string(entry, "engine")
        if engine == LLAMACPP:
            return LLAMA_SERVER
        engine_kind(engine)
        return engine
    if entry.keys() & {"command", "preset"}:
        return COMMAND
    source = _string(entry, "source")
    if not source.strip():
        raise InvalidField("source", "is empty; give a file, a hub repository or a server's URL")
    if is_gguf(source):
        return LLAMA_SERVER
    if is_server(source):
        return OPENAI
    raise InvalidField("engine", "is missing")


def _is_exact(entry: Table, engine: str) -> bool:
    is_exact = entry.get("exact", entry.get("engine") == LLAMACPP)
    if not isinstance(is_exact, bool):
        raise InvalidField("exact", f"must be true or false (got {is_exact!r:.80})")
    if is_exact and engine != LLAMA_SERVER:
        raise InvalidField("exact", f"is only for a GGUF file that Roost runs itself, but the engine is {engine!r}")
    return is_exact


def _dotted(name: str, table: Table) -> str:
    """Return the intended model name if TOML read an unquoted name such as qwen2.5 as nested tables, else an empty string."""
    for key, value in table.items():
        if isinstance(value, dict) and key not in _ENTRY_KEYS:
            return f"{name}.{key}" if value.keys() & _ENTRY_KEYS else _dotted(f"{name}.{key}", value)
    return ""


def check_keys(table: Table, known: Iterable[str], what: str, prefix: str = "") -> None:
    for key in table:
        if key not in known:
            raise InvalidField(f"{prefix}{key}", unknown_key(what, key, known))


def check_table(value: object, key: str) -> Table:
    if not isinstance(value, dict):
        raise InvalidField(key, f"must be a table (got {value!r:.80})")
    return value


def _string(entry: Table, key: str, default: str | None = None) -> str:
    value = entry.get(key, default)
    if value is None:
        raise InvalidField(key, "is missing")
    if not isinstance(value, str):
        raise InvalidField(key, f"must be a quoted string (got {value!r:.80})")
    return value


def _names(entry: Table, key: str, example: str) -> tuple[str, ...]:
    names = entry.get(key, [])
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise InvalidField(key, f"must be a list of strings, such as {example} (got {names!r:.80})")
    return tuple(names)


def _arguments(entry: Table, key: str) -> tuple[str, ...]:
    """Read the list of command-line arguments under `key` in a model's entry. Integers are accepted, as in ["--ctx-size", 8192]."""
    words = entry.get(key, [])
    if not isinstance(words, list) or not all(type(word) in (str, int) for word in words):
        example = '["vllm", "serve", "--port", "{port}"]'
        raise InvalidField(key, f"must be a list with one string per argument, such as {example}; no shell is used (got {words!r:.80})")
    return tuple(map(str, words))


def _limit(limits: Table, key: str, default: int) -> int:
    return parse_count(limits.get(key, default), f"limits.{key}")


def _count(entry: Table, key: str) -> int:
    return parse_count(entry.get(key, 0), key)


def _size(entry: Table, engine: str) -> int:
    if "size" not in entry and (engine == LLAMA_SERVER or engine_kind(engine).is_external):
        return 0  # the worker finds the size
    value = entry.get("size")
    if value is None:
        raise InvalidField("size", 'is missing; give the memory size of the weights, such as "253MB"')
    if isinstance(value, float) and (problem := missing_unit(value)):
        raise InvalidField("size", problem)
    if isinstance(value, bool) or not isinstance(value, int | str):
        raise InvalidField("size", f'must be a whole number of bytes or a string such as "253MB" (got {value!r:.80})')
    return parse_size(value)


def size_warnings(name: str, entry: Table) -> list[str]:
    """Return a warning for each size in a model's table that seems to lack a unit. A simulated model may have any size."""
    if entry.get("engine") == SIMULATED:
        return []
    options = entry.get("options")
    sizes = {"size": entry.get("size"), "options.sleep": options.get("sleep") if isinstance(options, dict) else None}
    return [f"{key} of {name}: {problem}" for key, written in sizes.items() if (problem := missing_unit(written))]


def _options(table: Table, rules: Mapping[str, OptionRule]) -> Mapping[str, Option]:
    """Flatten a model's `options` table from models.toml. The keys of a nested table, such as `env`, become "env.KEY"."""
    options: dict[str, Option] = {}
    for name, given in table.items():
        flat = {f"{name}.{key}": value for key, value in given.items()} if isinstance(given, dict) else {name: given}
        for key, value in flat.items():
            if not isinstance(value, str | int | float | bool):
                raise InvalidField(f"options.{key}", f"must be a string, a number or true/false (got {value!r:.80})")
            is_number = isinstance(value, str) and key in rules and rules[key].lowest is not None
            options[key] = _option_number(key, value, rules[key]) if is_number else value
    return MappingProxyType(options)


def _option_number(key: str, text: object, rule: OptionRule) -> float:
    if rule.is_whole:
        parse: Callable[[Any, str], float] = parse_count
    elif key.endswith("_s"):
        parse = parse_duration
    else:
        parse = parse_number
    return parse(text, f"options.{key}")
