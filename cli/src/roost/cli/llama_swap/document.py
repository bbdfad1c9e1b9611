"""Parse the YAML of a llama-swap configuration, and read its values by type. No IO."""

import re
from collections.abc import Mapping
from typing import Final

import yaml

from roost.cluster.errors import InvalidField

Section = Mapping[str, object]

_KEPT_TAGS: Final = ("tag:yaml.org,2002:merge", "tag:yaml.org,2002:null")


class UnquotedText(str):
    """A scalar without quotes, which is a number or a boolean where the type matters."""

    __slots__ = ()

    def typed(self) -> object:
        """Return it as llama-swap's YAML 1.2 parser reads it."""
        if self.lower() in ("true", "false"):
            return self.lower() == "true"
        if re.fullmatch(r"[+-]?[0-9]{1,18}", self):
            return int(self)
        return float(self) if re.fullmatch(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?", self) else str(self)


class _TextLoader(yaml.SafeLoader):
    """Keeps scalars as written. YAML 1.1 would turn the argument `on` into True, and the model name `3.10` into 3.1."""

    yaml_implicit_resolvers = {  # noqa: RUF012  # PyYAML's own class attribute
        first: [(tag, pattern) for tag, pattern in resolvers if tag in _KEPT_TAGS]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }

    def construct_scalar(self, node: yaml.ScalarNode | yaml.MappingNode) -> str:
        text = str(super().construct_scalar(node))
        return UnquotedText(text) if isinstance(node, yaml.ScalarNode) and node.style is None else text

    def compose_mapping_node(self, anchor: str | None) -> yaml.MappingNode:
        """Reject a repeated key, which would silently replace a model."""
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode) and key.value != "<<":
                if key.value in seen:
                    raise yaml.MarkedYAMLError(problem=f"the key {key.value[:80]!r} is repeated", problem_mark=key.start_mark)
                seen.add(key.value)
        return node


def parse_document(text: str, origin: str) -> Section:
    """Parse a configuration that has at least one model. Raises InvalidField, naming `origin` and the line."""
    try:
        documents = [each for each in yaml.load_all(text, _TextLoader) if each is not None]
    except yaml.MarkedYAMLError as error:  # its own text quotes the line, which may hold a secret
        line = f" line {error.problem_mark.line + 1}" if error.problem_mark else ""
        hint = f"; replace the no-break space in line {text[:at].count(chr(10)) + 1}" if (at := text.find("\xa0")) >= 0 else ""
        raise InvalidField("file", f"{origin}{line}: is not valid YAML: {error.problem}{hint}") from error
    except (yaml.YAMLError, ValueError, LookupError, RecursionError) as error:
        raise InvalidField("file", f"{origin} is not valid YAML: {str(error).partition(chr(10))[0]}") from error
    if len(documents) > 1:
        raise InvalidField("file", f"{origin} has {len(documents)} YAML documents; remove the `---` between them")
    if not (documents and isinstance(documents[0], dict) and isinstance(documents[0].get("models"), dict) and documents[0]["models"]):
        raise InvalidField("file", f"{origin} has no `models:` section with named models; give llama-swap's config.yaml")
    return as_section(documents[0], "file")


def as_section(value: object, key: str) -> Section:
    """Return a YAML mapping without its null values, or {} if `value` is None. Raises InvalidField, naming the config key `key`."""
    if not isinstance(value, dict | None):
        raise InvalidField(key, "must be a mapping of keys to values")
    return {str(name): each for name, each in (value or {}).items() if each is not None}


def as_text(value: object, key: str) -> str:
    """Return a YAML scalar as a string, or "" if `value` is None. Raises InvalidField, naming the config key `key`."""
    if not isinstance(value, str | int | float | None):
        raise InvalidField(key, "must be a single value, not a list or mapping")
    return "" if value is None else str(value)


def as_texts(value: object, key: str) -> list[str]:
    """Return a YAML list of scalars as strings, empty if `value` is None. Raises InvalidField, naming the config key `key`."""
    if not isinstance(value, list | None):
        raise InvalidField(key, "must be a list")
    return [as_text(each, key) for each in value or () if each is not None]
