"""Convert the models in a llama-swap config into Roost model catalogue entries, and list the settings with no equivalent. No IO."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Final

import tomlkit

from roost.cli.llama_swap.document import Section, as_section, as_texts, parse_document
from roost.cli.llama_swap.filters import FilterConversion
from roost.cli.llama_swap.macros import PID, PORT, MacroScope, as_template
from roost.cluster.catalogue import Catalogue, CatalogueError, parse_catalogue
from roost.cluster.errors import InvalidField
from roost.cluster.models.gpu_flags import gpu_flags_of
from roost.cluster.models.overrides import without_empty

MIN_READY_TIMEOUT_S: Final = 15  # llama-swap raises a smaller healthCheckTimeout to this

_GLOBAL_KEYS: Final = ("models", "macros", "hooks", "globalTTL", "healthCheckTimeout", "unloadTimeout")
_MODEL_KEYS: Final = (
    *("cmd", "cmdStop", "macros", "env", "proxy", "checkEndpoint", "useModelName"),
    *("aliases", "ttl", "unloadTimeout", "concurrencyLimit", "filters"),
)
_BY_MEMORY: Final = "Roost decides what runs together from each model's memory; min_copies = 1 keeps a model loaded"
_ADVICE: Final = {
    "groups": _BY_MEMORY,
    "matrix": _BY_MEMORY,
    "routing": _BY_MEMORY,
    "peers": 'run a worker on each machine, or add an entry with source = "http://HOST:PORT/v1#MODEL"',
    "apiKeys": "the cluster accepts every caller until its services get a tokens file; see `roost token --help`",
    "startPort": "Roost picks free ports",
    "unlisted": "the model is listed",
}
_PROXY: Final = re.compile(r"http://(?P<host>[\w.-]+|\[[0-9a-f:.]+\])(?::(?P<port>[0-9]{1,5}|\$\{PORT\}))?/*", re.IGNORECASE)
_DEFAULT_HOSTS: Final = ("localhost", "127.0.0.1", "0.0.0.0")  # noqa: S104
_KEY_VARIABLES: Final = ("LLAMA_API_KEY", "VLLM_API_KEY")
_OWN_KEY: Final = "replaced by {key}, a random key that only the worker knows; to restrict clients, see `roost token --help`"
# The paths in these programs' arguments belong to another file system.
_REMOTE_PROGRAMS: Final = frozenset({"apptainer", "docker", "kubectl", "nerdctl", "podman", "singularity", "ssh"})


@dataclass(frozen=True, slots=True)
class ImportHost:
    """The machine on which a llama-swap config is imported. `find_file` returns the absolute path of an existing file, or ""."""

    environment: Mapping[str, str]
    find_file: Callable[[str], str]


@dataclass(slots=True)
class ImportedModel:
    """The result of converting one llama-swap model. `entry` is its table for models.toml, and is empty if the model was skipped."""

    name: str
    entry: dict[str, object] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    error: str = ""
    is_listed: bool = False


@dataclass(frozen=True, slots=True)
class ImportedConfig:
    """A converted llama-swap config: its models in file order, and warnings about its global keys."""

    models: Sequence[ImportedModel]
    notes: Sequence[str]


def convert(text: str, origin: str, existing: Catalogue, host: ImportHost) -> ImportedConfig:
    """Convert a llama-swap config into models to append to `existing`, Roost's model list. Raises InvalidField for an invalid config."""
    config = parse_document(text, origin)
    sections = config["models"] if isinstance(config["models"], dict) else {}
    scope = MacroScope(as_section(config.get("macros"), "macros"), host.environment)
    hooks = as_section(config.get("hooks"), "hooks")
    startup = as_section(hooks.get("on_startup"), "hooks.on_startup")
    preload = {scope.expand(name, "preload").strip() for name in as_texts(startup.get("preload"), "hooks.on_startup.preload")}
    taken = {name for spec in existing for name in (spec.name, *spec.other_names)}
    models = [ImportedModel(str(name), is_listed=str(name) in taken) for name in sections]
    taken |= {model.name for model in models}
    conversions = []
    for model, section in zip(models, sections.values(), strict=True):
        try:
            if not model.is_listed:
                conversions.append(_ModelConversion(model, as_section(section, "its entry"), config, host))
        except InvalidField as error:
            model.error = f"{error.field} {error.problem}"
    ports = Counter([*(each.fixed_port for each in conversions), *(spec.options.get("port") for spec in existing)])
    for each in conversions:
        taken |= each.finish(taken, preload, is_port_shared=ports[each.fixed_port] > 1)
    notes = [
        *_dropped(config, _GLOBAL_KEYS),
        *_dropped(hooks, ("on_startup",), "hooks."),
        *_dropped(startup, ("preload",), "hooks.on_startup."),
        *(f"hooks.on_startup.preload: {name!r} is not a model of this file" for name in sorted(preload - taken)),
    ]
    return ImportedConfig(models, notes)


def _dropped(section: Section, known: Sequence[str], prefix: str = "") -> Iterator[str]:
    for key in section:
        if key not in known:
            yield "; ".join(filter(None, (f"{prefix}{key}: not carried over", _ADVICE.get(key))))


def _values_of(words: Sequence[str], *flags: str) -> Iterator[tuple[int, str, str]]:
    """Find the values of the given flags in a command line, and yield (argument index, prefix, value) for each.

    The prefix is "--flag=" for the form `--flag=value`, and "" for `--flag value`.
    """
    for at, word in enumerate(words):
        flag, equals, value = word.partition("=")
        if at and words[at - 1] in flags:
            yield at, "", word
        elif equals and flag in flags:
            yield at, f"{flag}=", value


class _ModelConversion:
    """Converts one llama-swap model to a models.toml entry. Raises InvalidField if Roost cannot run the model."""

    def __init__(self, model: ImportedModel, section: Section, config: Section, host: ImportHost) -> None:
        self._model, self._section, self._config = model, section, config
        macros = {"MODEL_ID": model.name, **as_section(config.get("macros"), "macros"), **as_section(section.get("macros"), "macros")}
        self._scope = MacroScope(macros, host.environment)
        self._notes: list[str] = []
        self._words = self._scope.arguments(section.get("cmd"), "cmd")
        self._command = self._read_command()
        self._host, self.fixed_port = self._read_proxy()
        self._aliases = [self._text(alias, "aliases") for alias in as_texts(section.get("aliases"), "aliases")]
        self._filters = FilterConversion(model.name, section.get("filters"), self._scope)
        self._notes += dict.fromkeys(self._filters.notes)
        self._entry: dict[str, object] = {
            "source": self._extract_source(host.find_file),
            "command": self._command,
            "stop_command": self._read_stop_command(),
            "idle_unload_s": self._inherited("ttl", "globalTTL", unset=-1),
            "limits": {"parallel": limit} if (limit := self._scope.number(section.get("concurrencyLimit"), "concurrencyLimit")) else {},
        }
        ready_timeout_s = self._scope.number(config.get("healthCheckTimeout"), "healthCheckTimeout")
        self._options: dict[str, object] = {
            "ready_path": as_template(self._text(section.get("checkEndpoint"), "checkEndpoint").strip()),
            "ready_timeout_s": None if ready_timeout_s is None else max(ready_timeout_s, MIN_READY_TIMEOUT_S),
            "stop_timeout_s": self._inherited("unloadTimeout", "unloadTimeout", unset=0),
            "served_name": as_template(self._text(section.get("useModelName"), "useModelName")),
            "env": dict(self._read_env()),
        }

    def _text(self, value: object, key: str) -> str:
        text = self._scope.expand(value, key)
        if why := self._scope.why_unresolved(text):
            raise InvalidField(key, why)
        return text

    def _inherited(self, key: str, global_key: str, *, unset: int) -> int | None:
        own = self._scope.number(self._section.get(key), key)
        return self._scope.number(self._config.get(global_key), global_key) if own in (None, unset) else own

    def _read_command(self) -> list[str]:
        if not self._words:
            raise InvalidField("cmd", "is missing")
        command = list(map(as_template, self._words))
        for at, flag, _ in _values_of(self._words, "--api-key"):  # Roost does not pass a client's key on to the server
            command[at] = f"{flag}{{key}}"
            self._notes.append(f"cmd: the value of --api-key is {_OWN_KEY}")
        if why := self._scope.why_unresolved(" ".join(command)):
            raise InvalidField("cmd", f"{why}; write its value there, or drop the argument and pass the variable with options.env")
        if any(word.startswith("#") for word in self._words):
            self._notes.append("cmd: a # after an argument starts no comment, as in llama-swap; check the arguments that follow it")
        if any("\xa0" in word for word in self._words):
            self._notes.append("cmd: has a no-break space, which does not separate arguments; check the command")
        return command

    def _read_proxy(self) -> tuple[str, int | None]:
        """Return the server's address ("" for the default) and fixed port (None if Roost chooses) from llama-swap's `proxy` setting."""
        found = _PROXY.fullmatch(self._text(self._section.get("proxy"), "proxy").strip() or f"http://localhost:{self._default_port()}")
        if found is None:
            raise InvalidField("proxy", f"is not http://HOST:PORT; for a server that already runs, {_ADVICE['peers']}")
        if found["port"] == PORT and not any(PORT in word for word in (*self._words, *self._env_lines())):
            raise InvalidField("cmd", f"has no {PORT}; pass it to the server, or set `proxy` to the server's fixed port")
        host = "" if found["host"].lower() in _DEFAULT_HOSTS else found["host"].strip("[]")
        return host, None if found["port"] == PORT else int(found["port"] or 80)

    def _default_port(self) -> str:
        """Return the port of a model without `proxy`: the macro, or else the number that its command names."""
        named = [value for _, _, value in _values_of(self._words, "--port", "--listen-port") if value.isdecimal()]
        return named[-1] if named and not any(PORT in word for word in self._words) else PORT

    def _env_lines(self) -> list[str]:
        return [self._scope.expand(line, "env") for line in as_texts(self._section.get("env"), "env") if "${env." not in line]

    def _extract_source(self, find_file: Callable[[str], str]) -> str:
        """Find the weights file in a model server's command line, so that workers can estimate the model's memory use from it.

        Replace the path in the command with the placeholder `{file}`, and return "path:FILE". Return "" if the command names no local file.
        """
        if _REMOTE_PROGRAMS.isdisjoint(PurePath(word).name for word in self._words[:3]):  # also after `sudo` or `env`
            for at, flag, value in reversed(list(_values_of(self._words, "-m", "--model"))):
                if path := find_file(value):
                    self._command[at] = f"{flag}{{file}}"
                    return f"path:{path}"
        self._notes.append('cmd: names no model file on this machine; without size = "…GB", the model first loads alone to be measured')
        if not (flags := gpu_flags_of(" ".join(self._words))).gpus and not flags.is_llama:
            self._notes.append("cmd: gets 1 GPU, since it shows no split; set `gpus` if its server needs more")
        return ""

    def _read_stop_command(self) -> list[str]:
        words = self._scope.arguments(self._section.get("cmdStop"), "cmdStop")
        text = " ".join(words)
        if why := f"uses {PID}, which has no equivalent" if PID in text else self._scope.why_unresolved(text):
            self._notes.append(f"cmdStop: not carried over; it {why}. Roost sends the server's process group TERM, then KILL")
            return []
        return list(map(as_template, words))

    def _read_env(self) -> Iterator[tuple[str, str]]:
        for line in as_texts(self._section.get("env"), "env"):
            name, equals, value = line.partition("=")
            if (passed := re.fullmatch(r"\$\{env\.(\w+)\}", value)) and name not in _KEY_VARIABLES:
                self._notes.append(f"env: {name} gets the value of {passed[1]} in the worker's environment")
                yield name, f"${{{passed[1]}}}"
                continue
            name, equals, value = self._scope.expand(line, "env").partition("=")
            if not equals:
                raise InvalidField("env", "must be a list of NAME=VALUE")
            if name in _KEY_VARIABLES:
                self._notes.append(f"env: the value of {name} is {_OWN_KEY}")
                yield name, "{key}"
            elif why := self._scope.why_unresolved(f"{name}={value}"):
                self._notes.append(f"env: {name} is not carried over; it {why}. Set it in options.env")
            else:
                yield name, as_template(value)

    def finish(self, taken: set[str], preload: set[str], *, is_port_shared: bool) -> set[str]:
        """Finish converting a llama-swap model: build, validate and store its models.toml entry.

        Return the aliases that the model keeps. Aliases in `taken` are already in use, and are dropped.
        """
        model = self._model
        aliases = [alias for alias in dict.fromkeys(self._aliases) if alias not in taken]
        self._notes += [f"aliases: {alias!r} is not carried over; it is in use" for alias in self._aliases if alias in taken - {model.name}]
        if is_preloaded := not preload.isdisjoint((model.name, *self._aliases)):
            self._notes.append("preload: became min_copies = 1, which also keeps the model loaded; remove it to let the model be evicted")
        if self.fixed_port and is_port_shared:
            self._release_port()
        options = without_empty({"host": self._host, "port": self.fixed_port, **self._options})
        filters = self._filters
        variants = {alias: filters.common for alias in aliases if filters.common != filters.request}
        variants |= {name: settings for name, settings in filters.variants.items() if name not in taken}
        self._notes += [f"filters.setParamsByID: {name!r} is not carried over; it is in use" for name in filters.variants if name in taken]
        aliases = [alias for alias in aliases if alias not in variants]
        more = {"options": options, "request": filters.request, "variants": variants}
        entry = without_empty({**self._entry, "aliases": aliases, "min_copies": int(is_preloaded), **more})
        try:
            parse_catalogue(tomlkit.dumps({"models": {model.name: entry}}), "")
        except CatalogueError as error:
            model.error = error.problem.removeprefix(f"models.{model.name}.")
            return set()
        copied = [f"${{env.{name}}}: its current value is written into the entry" for name in sorted(self._scope.copied)]
        model.entry, model.notes = entry, [*self._notes, *copied, *_dropped(self._section, _MODEL_KEYS)]
        return {*aliases, *variants}

    def _release_port(self) -> None:
        """Make a model server use a dynamic port, if possible, because its fixed port conflicts with another model's."""
        shared = f"proxy: port {self.fixed_port} is also another model's"
        flags = [(at, flag) for at, flag, value in _values_of(self._words, "--port") if value == str(self.fixed_port)]
        others = [self._words, self._entry["stop_command"], self._options["env"]]
        if flags and len(re.findall(rf"(?<![0-9]){self.fixed_port}(?![0-9])", str(others))) == len(flags):  # not also in `docker run -p`
            for at, flag in flags:
                self._command[at] = f"{flag}{{port}}"
            self._notes.append(f"{shared}, so Roost picks a free one")
            self.fixed_port = None
        else:
            self._notes.append(
                f"{shared}, so only one runs at a time; to run them together, put {{port}} in the command and remove options.port"
            )
