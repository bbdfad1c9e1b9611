"""Turn a JSON schema into a GBNF grammar. No IO.

The built-in llama.cpp does that itself only for a chat. For a plain prompt it would use llguidance, and goes on without the schema if that
fails: for a keyword that it lacks, or with a SentencePiece tokenizer.

The grammar applies the keywords that llama.cpp applies in a chat, and may allow fewer values than the schema: properties come in their
listed order, the required ones first, and an object that lists any has no others.
"""

import json
import math
from collections.abc import Callable, Mapping
from functools import reduce
from typing import Any, Final
from urllib.parse import unquote

from roost.worker.engines.grammar.terminals import integers, literal, matching, one_of, repeated

Schema = Mapping[str, Any]

_COMMON_RULES: Final = r"""
space ::= | " " | "\n"{1,2} [ \t]{0,20}
char ::= [^"\\\x7F\x00-\x1F] | [\\] (["\\bfnrt] | "u" [0-9a-fA-F]{4})
string ::= "\"" char* "\""
number ::= "-"? ("0" | [1-9] [0-9]{0,15}) ("." [0-9]{1,16})? ([eE] [-+]? [0-9]{1,2})?
boolean ::= "true" | "false"
null ::= "null"
member ::= string space ":" space value space
object ::= "{" space (member ("," space member)*)? "}"
array ::= "[" space (value space ("," space value space)*)? "]"
value ::= object | array | string | number | boolean | null
"""
_DATE: Final = r"\d{4}-(0[1-9]|1[0-2])-(0[1-9]|[12]\d|3[01])"
_TIME: Final = r"([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d{3})?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)"
_FORMATS: Final = {"date": _DATE, "time": _TIME, "date-time": f"{_DATE}T{_TIME}", "uuid": "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"}
_IMPLIED_TYPES: Final = {
    "object": ("properties", "additionalProperties", "required"),
    "array": ("items", "prefixItems", "minItems", "maxItems"),
    "string": ("pattern", "format", "minLength", "maxLength"),
}
_TIGHTER: Final[Mapping[str, Callable[[Any, Any], Any]]] = {
    **dict.fromkeys(("minimum", "exclusiveMinimum", "minLength", "minItems"), max),
    **dict.fromkeys(("maximum", "exclusiveMaximum", "maxLength", "maxItems"), min),
}
MAX_CHARACTERS: Final = 16_000_000  # of all subschemas and their rules, since references and nested choices multiply
_PART_CHARACTERS: Final = 200  # the least that each counts


def grammar_of(schema: Schema) -> str:
    """Return the grammar of a schema's values. Raises ValueError."""
    try:
        grammar = _Grammar(schema)
        root = grammar.rule_for(schema)
    except (TypeError, AttributeError, LookupError, ArithmeticError, RecursionError) as error:
        raise ValueError(f"a keyword has a wrong value ({type(error).__name__}: {error})") from None
    return "\n".join((f"root ::= {root}", *(f"{name} ::= {body}" for name, body in grammar.rules.items()), _COMMON_RULES))


class _Grammar:
    """The rules so far, of which each is one subschema."""

    def __init__(self, root: Schema) -> None:
        self._root = root
        self._names: dict[str, str] = {}  # by the subschema's JSON, so that one that refers to itself finds its rule
        self.rules: dict[str, str] = {}
        self._characters = 0

    def _counted(self, text: str) -> str:
        self._characters += max(len(text), _PART_CHARACTERS)
        if self._characters > MAX_CHARACTERS:
            raise ValueError(f"written out, it has more than {MAX_CHARACTERS:,} characters")
        return text

    def rule_for(self, schema: Schema | bool) -> str:  # noqa: FBT001 - JSON Schema allows true for any value
        """Return the name of a subschema's rule."""
        if schema is False:
            raise ValueError("no value can satisfy it")
        key = self._counted(json.dumps(schema))
        if key not in self._names:
            name = self._names[key] = f"r{len(self._names)}"
            self.rules[name] = self._counted(self._body({} if schema is True else self._flattened(schema)))
        return self._names[key]

    def _flattened(self, schema: Schema) -> Schema:
        """Merge what `$ref` and `allOf` add into the schema itself."""
        self._counted(json.dumps(schema))
        parts = [*([self._target(schema["$ref"])] if "$ref" in schema else ()), *schema.get("allOf", ())]
        own = {key: value for key, value in schema.items() if key not in ("$ref", "allOf")}
        return reduce(_merged, [*(self._flattened(part) for part in parts if part is not True), own], {})

    def _target(self, reference: str) -> Any:
        if reference != "#" and not reference.startswith("#/"):
            raise ValueError(f"the $ref {reference!r:.80} is not within the schema")
        found: Any = self._root
        for step in unquote(reference).split("/")[1:]:
            found = found[int(step) if isinstance(found, list) else step.replace("~1", "/").replace("~0", "~")]
        return found

    def _body(self, schema: Schema) -> str:
        for key in ("anyOf", "oneOf"):
            if key in schema:
                rest = {name: value for name, value in schema.items() if name != key}
                choices = ({} if each is True else self._flattened(each) for each in schema[key] if each is not False)
                return one_of(self.rule_for(_merged(rest, each)) for each in choices)
        if "const" in schema or "enum" in schema:
            values = [schema["const"]] if "const" in schema else schema["enum"]
            return one_of(literal(json.dumps(value, ensure_ascii=False)) for value in values)
        implied = next((kind for kind, keys in _IMPLIED_TYPES.items() if any(key in schema for key in keys)), None)
        kinds = schema.get("type", implied)
        if kinds is None:
            return "value"
        return one_of(self._typed(kind, schema) for kind in (kinds if isinstance(kinds, list) else [kinds]))

    def _typed(self, kind: str, schema: Schema) -> str:
        if kind in ("number", "boolean", "null"):
            return kind
        writers: dict[str, Callable[[Schema], str]] = {"object": self._object, "array": self._array, "string": _string, "integer": _integer}
        if kind not in writers:
            raise ValueError(f"{kind!r:.80} is not a type")
        return writers[kind](schema)

    def _object(self, schema: Schema) -> str:
        other, required = schema.get("additionalProperties", True), dict.fromkeys(schema.get("required", ()))
        properties = {name: each for name, each in schema.get("properties", {}).items() if each is not False}
        properties |= {name: other for name in required if name not in properties}
        if not properties:
            member = "" if other is False else f'string space ":" space {self.rule_for(other)}'
            return f'"{{" space {self._listed(member, 0, None) if member else ""} "}}"'
        members = {
            name: f'{literal(json.dumps(name, ensure_ascii=False))} space ":" space {self.rule_for(each)} space'
            for name, each in properties.items()
        }
        first = ' "," space '.join(member for name, member in members.items() if name in required)
        # Each optional member has a rule for it and those after it, so that the grammar grows only linearly.
        rest = ""
        for name in reversed([name for name in members if name not in required]):
            rest = self._named(f'{members[name]} ("," space {rest})? | {rest}' if rest else members[name])
        optional = f"({'"," space ' if first else ''}{rest})?" if rest else ""
        return f'"{{" space {first} {optional} "}}"'

    def _array(self, schema: Schema) -> str:
        items = schema.get("prefixItems", schema.get("items", True))
        least, most = _bounds(schema, "minItems", "maxItems")
        if isinstance(items, list):
            listed = [f"{self.rule_for(each)} space" for each in items[:most]]
            if (missing := least - len(listed)) > 0:
                later = schema.get("items" if "prefixItems" in schema else "additionalItems", True)
                listed.append(self._listed(self.rule_for(later), missing, missing))
            inside = ' "," space '.join(listed)
        else:
            inside = "" if items is False and not least else self._listed(self.rule_for(items), least, most)
        return f'"[" space {inside} "]"'

    def _listed(self, item: str, least: int, most: int | None) -> str:
        """Return the GBNF for items with commas between them."""
        if most == 0:
            return ""
        later = repeated(self._named(f'"," space {item} space'), max(0, least - 1), None if most is None else most - 1)
        return f"({item} space {later}){'' if least else '?'}"

    def _named(self, body: str) -> str:
        name = f"m{len(self.rules)}"
        self.rules[name] = body
        return name


def _merged(first: Schema, second: Schema) -> Schema:
    """Return a schema with the keywords of both. Their properties add up, the tighter bound counts, and otherwise the second's value."""
    merged = {**first, **second, **{key: pick(first[key], second[key]) for key, pick in _TIGHTER.items() if key in first and key in second}}
    if "required" in first and "required" in second:
        merged["required"] = list(dict.fromkeys([*first["required"], *second["required"]]))
    if "properties" in first and "properties" in second:
        one, other = first["properties"], second["properties"]
        merged["properties"] = {**one, **other, **{name: {"allOf": [one[name], other[name]]} for name in one if name in other}}
    return merged


def _bounds(schema: Schema, lower: str, upper: str) -> tuple[int, int | None]:
    least, most = int(schema.get(lower, 0)), int(schema[upper]) if upper in schema else None
    if least < 0 or (most is not None and most < least):
        raise ValueError(f"no value can satisfy its {lower} and {upper}")
    return least, most


def _string(schema: Schema) -> str:
    pattern = schema.get("pattern") or _FORMATS.get(schema.get("format", ""))
    lengths = _bounds(schema, "minLength", "maxLength")
    inside = matching(pattern, *lengths) if pattern else repeated("char", *lengths)
    return f'"\\"" {inside} "\\""'


def _integer(schema: Schema) -> str:
    def given(key: str) -> list[float]:
        return [schema[key]] if key in schema else []

    lower = [*map(math.ceil, given("minimum")), *(math.floor(bound) + 1 for bound in given("exclusiveMinimum"))]
    upper = [*map(math.floor, given("maximum")), *(math.ceil(bound) - 1 for bound in given("exclusiveMaximum"))]
    return integers(max(lower, default=None), min(upper, default=None))
