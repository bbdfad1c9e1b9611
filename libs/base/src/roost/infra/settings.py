"""Parse settings once into a frozen, validated object. Flags override environment variables, which override defaults."""

import argparse
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Literal, Self, get_args, get_origin

from pydantic import Field, ValidationError, ValidationInfo, field_validator, model_validator
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails
from pydantic_settings import BaseSettings, EnvSettingsSource, PydanticBaseSettingsSource, SettingsConfigDict, SettingsError

from roost.cluster.errors import InvalidField
from roost.cluster.quantities import DAY_S, parse_count, parse_duration, parse_number
from roost.cluster.setting_names import flag_name
from roost.cluster.sizes import MAX_SIZE_BYTES, MIN_PLAIN_BYTES, missing_unit, parse_size
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.trusted_network import NETWORK_VARIABLE, find_trusted_network
from roost.infra.environment import LINK_VALUE, find_misspelt, strip_quotes
from roost.infra.process.addresses import plain_host
from roost.infra.process.startup import CannotStart, refuse_to_start
from roost.infra.rpc.listeners import DEFAULT_FRONT, Front
from roost.infra.telemetry.exposition import MetricsEndpoint
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles

MAX_VALUE_CHARS = 80  # characters of an invalid value to include in an error
MIN_NAMED_BYTES = 1024  # a setting named `_bytes` states its unit, so only a smaller number is suspect
_BOUND_TEMPLATES = (
    ("gt", "above {}"),
    ("ge", "{} or more"),
    ("lt", "below {}"),
    ("le", "{} or less"),
    ("min_length", "length {} or more"),
    ("max_length", "length {} or less"),
)


class Environment(EnvSettingsSource):
    """Reads settings from the environment, ignoring values that were not meant as settings.

    It strips surrounding quotes and whitespace. Unless the field is a string that may be empty, it also ignores empty values (which Compose
    passes for unset variables) and Kubernetes service links (ROOST_WORKER_PORT=tcp://10.0.0.7:8001).
    """

    def get_field_value(self, field: FieldInfo, field_name: str) -> tuple[Any, str, bool]:
        value, key, is_complex = super().get_field_value(field, field_name)
        if isinstance(value, str):
            value = strip_quotes(value)
            may_be_empty = _field_type(field) is str and not any(getattr(bound, "min_length", 0) for bound in field.metadata)
            if not may_be_empty and (not value or LINK_VALUE.match(value)):
                value = None
        return value, key, is_complex


class ServiceSettings(BaseSettings):
    """Settings common to all services. A subclass adds its own fields, `env_prefix` and default ports.

    A field's flag is its name with dashes, unless `json_schema_extra={"flag": "--memory"}` overrides it. Every field needs a description
    with its unit, a range and a default. A number whose name ends in `_s` or `_days` also takes a duration, and one in `_bytes` a size.
    """

    model_config = SettingsConfigDict(frozen=True, env_prefix="ROOST_", extra="forbid", validate_default=True, populate_by_name=True)

    host: str = Field("127.0.0.1", min_length=1, max_length=253, description="address to listen on; 0.0.0.0 for every IPv4 interface")
    port: int = Field(0, ge=0, le=65535, description="gRPC port; 0 for any free port")
    metrics_host: str = Field("127.0.0.1", min_length=1, max_length=253, description="address that serves /metrics")
    metrics_port: int = Field(0, ge=0, le=65535, description="port of /metrics; 0 for any free port")
    metrics_tls: bool = Field(
        False,
        description="serve /metrics and the console over TLS with tls_certificate; if this process authenticates its callers, readers "
        "need a certificate or token too",
    )
    metrics_token_file: Path | None = Field(
        None,
        description="file with a bearer token that reads all of /metrics and nothing else, also without TLS; created if it is missing",
    )
    front: Front = Field(
        DEFAULT_FRONT,
        description="gRPC server implementation: native (Roost's own, several times the throughput) or grpc (grpcio)",
    )
    log_file: Path | None = Field(None, description="file to append the log to, instead of stderr; reopened after log rotation")
    log_format: Literal["console", "json"] = Field("console", description="human-readable lines, or one JSON object per line")
    verbose: bool = Field(False, description="log at debug level")
    tls_certificate: Path | None = Field(None, description="PEM file with the server's certificate chain; turns TLS on")
    tls_key: Path | None = Field(None, description="PEM file with the certificate's key")
    tls_authority: Path | None = Field(None, description="PEM file of the CA that signs client certificates; turns mutual TLS on")
    trust_domain: str = Field(
        "roost",
        min_length=1,
        max_length=64,
        pattern=r"^[^/\s]+$",
        description="trust domain in this cluster's certificates, spiffe://TRUST_DOMAIN/ROLE/NAME; other domains grant no role",
    )
    allow_roleless_certificates: bool = Field(
        False,
        description="for upgrades: give operator rights to certificates from tls_authority that have no spiffe://TRUST_DOMAIN/ROLE/NAME "
        "URI; when off, they have client rights",
    )
    tokens: Path | None = Field(None, description="file of accepted bearer tokens, as written by `roost token`; requires TLS")
    audit_log: Path | None = Field(
        None, description="file that records every operator-only call, including denied ones; default: the main log"
    )
    insecure: bool = Field(
        False,
        description="without certificates or tokens, make every user and machine an operator; also allow gossip without keys",
    )
    owner_only: bool = Field(
        True,
        description="without certificates or tokens, serve only the user who runs this process; when off, other users and machines may "
        "run requests and read the cluster's state, but manage nothing",
    )

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,  # noqa: ARG003 - the signature is pydantic's
        dotenv_settings: PydanticBaseSettingsSource,  # noqa: ARG003
        file_secret_settings: PydanticBaseSettingsSource,  # noqa: ARG003
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Give flags precedence over the environment."""
        return init_settings, Environment(settings_cls)

    @field_validator("host", "metrics_host")
    @classmethod
    def _check_host(cls, host: str) -> str:
        return plain_host(host)

    @field_validator("*", mode="before")
    @classmethod
    def _read_number(cls, value: object, info: ValidationInfo) -> object:
        name = info.field_name or ""
        kind = _field_type(cls.model_fields[name])
        if not isinstance(value, str) or kind not in (int, float):
            return value
        try:
            number = _number(name, value, is_whole=kind is int)
        except InvalidField as error:
            raise ValueError(error.problem.partition(" (got ")[0]) from None  # so that pydantic goes on to the other fields
        return int(number) if number == int(number) else number

    @field_validator("*")
    @classmethod
    def _expand_home(cls, value: object) -> object:
        """Expand `~`, because no shell has expanded a path that comes from the environment or a unit file."""
        return _expand_user(value) if isinstance(value, Path) else value

    @model_validator(mode="after")
    def _require_tls_for_tokens(self) -> Self:
        if self.tokens is not None and self.tls is None:
            raise InvalidField("tokens", "would be sent in plain text: also set tls_certificate and tls_key")
        return self

    @model_validator(mode="after")
    def _require_tls_for_metrics(self) -> Self:
        if self.metrics_tls and self.tls is None:
            raise InvalidField("metrics_tls", "needs a certificate: also set tls_certificate and tls_key")
        return self

    @property
    def metrics_endpoint(self) -> MetricsEndpoint:
        tls = self.tls if self.metrics_tls else None
        return MetricsEndpoint(self.metrics_host, self.metrics_port, tls, self.access, token_file=self.metrics_token_file)

    @property
    def has_credentials(self) -> bool:
        """Whether callers are identified by certificates or by a tokens file."""
        return self.tokens is not None or (self.tls is not None and self.tls.authority is not None)

    @property
    def access(self) -> AccessConfig:
        """The authentication and authorization settings. Raises CannotStart."""
        access = AccessConfig(
            trust_domain=self.trust_domain,
            has_certificates=self.tls is not None and self.tls.authority is not None,
            tokens=self.tokens,
            is_insecure=self.insecure,
            audit_log=self.audit_log,
            allows_roleless_certificates=self.allow_roleless_certificates,
            is_owner_only=self.owner_only,
        )
        if access.authenticates:
            return access
        return replace(access, trusted_network=find_trusted_network(os.environ.get(NETWORK_VARIABLE, "")))

    @property
    def tls(self) -> TlsFiles | None:
        """The server's TLS files, or None for plaintext."""
        if self.tls_certificate is None and self.tls_key is None:
            return None
        return TlsFiles(certificate=self.tls_certificate, key=self.tls_key, authority=self.tls_authority)


def _number(name: str, text: str, *, is_whole: bool) -> float:
    if name.endswith("_s"):
        return parse_duration(text, name)
    if name.endswith("_days"):
        return parse_duration(text, name, bare_unit_s=DAY_S) / DAY_S
    if name.endswith("_bytes"):
        return parse_size_setting(text, name)
    return parse_count(text, name) if is_whole else parse_number(text, name)


def parse_size_setting(written: str, name: str, *, needs_unit: bool = False) -> int:
    """Parse the size setting `name`, and warn on stderr if it seems to lack a unit. With `needs_unit`, it is then 0. Raises InvalidField.

    That is no error, because a unit file or a joined machine's saved flags that hold such a size must still start.
    """
    min_plain_bytes = MIN_NAMED_BYTES if name.endswith("_bytes") else MIN_PLAIN_BYTES
    if problem := missing_unit(written, min_plain_bytes):
        if needs_unit:
            _warn_once(f"{name}: {problem}. Until then, there is no limit")
            return 0
        _warn_once(f"{name}: {problem}")
    return parse_size(written, name)


@cache  # a process may parse its settings several times
def _warn_once(warning: str) -> None:
    sys.stderr.write(f"warning: {warning}\n")  # the log is not set up before the settings are known


def _expand_user(path: Path) -> Path:
    try:
        return path.expanduser()
    except RuntimeError as error:
        raise ValueError(f"has a ~ that cannot be expanded to a home directory: {path}") from error


class BadSettings(CannotStart):
    """One or more settings are invalid. Each line of `problems` names a field and the fix."""

    def __init__(self, problems: Sequence[str]) -> None:
        super().__init__("; ".join(problems))
        self.problems = tuple(problems)


def read_settings[S: BaseSettings](cls: type[S], overrides: Mapping[str, object]) -> S:
    """Parse the settings. If any are invalid, print one line per problem to stderr and exit 2."""
    try:
        return parse_settings(cls, overrides)
    except BadSettings as error:
        refuse_to_start(error.problems)


def variable_names(cls: type[BaseSettings]) -> set[str]:
    """Return the environment variable of each setting."""
    return {_variable(cls, name) for name in cls.model_fields}


def warn_of_misspelt(cls: type[BaseSettings], environment: Mapping[str, str]) -> None:
    """Log a warning for each environment variable that seems meant for this program but matches no setting."""
    for name, nearest in find_misspelt(environment, str(cls.model_config.get("env_prefix", "")), variable_names(cls)):
        get_logger().warning("unknown_variable", name=name, **({"did_you_mean": nearest} if nearest else {}))


def parse_settings[S: BaseSettings](cls: type[S], overrides: Mapping[str, object]) -> S:
    """Build the settings from `overrides` (by field name), then the environment, then the defaults. Raises BadSettings."""
    try:
        return cls.model_validate(dict(overrides))
    except ValidationError as error:
        raise BadSettings([_problem(cls, details) for details in error.errors(include_url=False)]) from error
    except InvalidField as error:
        raise BadSettings([f"{_sources(cls, error.field)}: {error.problem}"]) from error
    except SettingsError as error:
        raise BadSettings([f"{error}: {error.__cause__}"]) from error


def command_line(cls: type[BaseSettings], argv: Sequence[str], prog: str, description: str | None = None) -> dict[str, object]:
    """Parse `argv` (without the program name) into overrides for `read_settings`. Exits on --help and on usage errors."""
    parser = argparse.ArgumentParser(prog=prog, description=description, argument_default=argparse.SUPPRESS, allow_abbrev=False)
    for name, field in cls.model_fields.items():
        _add_flag(parser, cls, name, field)
    return vars(parser.parse_args([_respelt(word) for word in argv]))


def _respelt(word: str) -> str:
    name, equals, value = word.partition("=")
    return f"--{flag_name(name[2:])}{equals}{value}" if name.startswith("--") and " " not in name else word


def settings_table(cls: type[BaseSettings]) -> str:
    """Render a Markdown table with each field's flag, environment variable, default, range and description."""
    rows = [_row(cls, name, field) for name, field in cls.model_fields.items()]
    return "\n".join(["| Flag | Environment | Default | Range | Meaning |", "| --- | --- | --- | --- | --- |", *rows])


def _row(cls: type[BaseSettings], name: str, field: FieldInfo) -> str:
    cells = (f"`{_flag(name, field)}`", f"`{_variable(cls, name)}`", _default(field) or "none", _bounds(field), field.description or "")
    return f"| {' | '.join(cells)} |"


# --- one field ------------------------------------------------------------------------------------


def _flag(name: str, field: FieldInfo) -> str:
    extra = field.json_schema_extra
    flag = extra.get("flag") if isinstance(extra, dict) else None
    return flag if isinstance(flag, str) else f"--{name.replace('_', '-')}"


def _variable(cls: type[BaseSettings], name: str) -> str:
    field = cls.model_fields[name]
    if isinstance(field.validation_alias, str):  # pydantic-settings reads an alias without the prefix
        return field.validation_alias.upper()
    return f"{cls.model_config.get('env_prefix', '')}{name}".upper()


def _sources(cls: type[BaseSettings], name: str) -> str:
    by_alias = {field.validation_alias: known for known, field in cls.model_fields.items()}
    known = name if name in cls.model_fields else by_alias.get(name)
    return f"{known} ({_flag(known, cls.model_fields[known])}, {_variable(cls, known)})" if known else name


def _problem(cls: type[BaseSettings], details: ErrorDetails) -> str:
    name = str(details["loc"][0]) if details["loc"] else "settings"
    if details["type"] == "missing":
        return f"{_sources(cls, name)}: is required"
    if details["type"] == "extra_forbidden":
        return f"{name}: is not a known setting"
    message = details["msg"].removeprefix("Value error, ")
    return f"{_sources(cls, name)}: {message[:1].lower()}{message[1:]} (got {str(details['input'])[:MAX_VALUE_CHARS]!r})"


def _add_flag(parser: argparse.ArgumentParser, cls: type[BaseSettings], name: str, field: FieldInfo) -> None:
    default = _default(field)
    default_note = f"default {default}, " if default else ""
    text = f"{field.description or ''} ({default_note}environment {_variable(cls, name)})".replace("%", "%%")
    flag, kind = _flag(name, field), _field_type(field)
    metavar = name.rpartition("_")[2].upper()
    if kind is bool:
        parser.add_argument(flag, dest=name, action=argparse.BooleanOptionalAction, help=text)
    elif choices := _choices(field):
        parser.add_argument(flag, dest=name, choices=choices, help=text)
    elif get_origin(kind) in (tuple, list):
        parser.add_argument(flag, dest=name, action="append", metavar=metavar, help=f"{text}; may be given several times")
    else:
        parser.add_argument(flag, dest=name, metavar=metavar, help=text)


def _field_type(field: FieldInfo) -> object:
    """Return the field's type without `| None`."""
    kinds = [kind for kind in get_args(field.annotation) if kind is not type(None)]
    is_optional = type(None) in get_args(field.annotation)
    return kinds[0] if is_optional and len(kinds) == 1 else field.annotation


def _choices(field: FieldInfo) -> tuple[str, ...]:
    kind = _field_type(field)
    return tuple(map(str, get_args(kind))) if get_origin(kind) is Literal else ()


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    default: object = field.default if field.default_factory is None else field.get_default(call_default_factory=True, validated_data={})
    if isinstance(default, bool):
        return "on" if default else "off"
    return "" if default is None or default == () else str(default)


def _bounds(field: FieldInfo) -> str:
    if choices := _choices(field):
        return ", ".join(choices)
    return ", ".join(_limits(field)) or "any"


def _limits(field: FieldInfo) -> Iterator[str]:
    for constraint in field.metadata:
        for attribute, template in _BOUND_TEMPLATES:
            limit = getattr(constraint, attribute, None)
            if limit not in (None, MAX_SIZE_BYTES):  # no real size comes near that
                yield template.format(limit)
