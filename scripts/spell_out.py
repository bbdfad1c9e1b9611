"""Rewrite a copy of a module so that mypyc compiles it to faster code.

mypyc looks up a constant by name on every use unless it is `Final`, and it leaves generated dataclass methods to the interpreter. So
constants are marked `Final`, and non-frozen dataclasses (such as those of `roost.cluster.values`) get explicit methods. The added lines
shift traceback line numbers relative to the shipped source.
"""

import ast
import re
from collections.abc import Iterator
from typing import NamedTuple

# mypyc evaluates annotations at once, unless it is told not to.
_NEEDED = """
from __future__ import annotations; from dataclasses import dataclass; from typing import TYPE_CHECKING, ClassVar, Final
if TYPE_CHECKING: from mypy_extensions import mypyc_attr"""
# Types that cannot form reference cycles. A class with only such fields needs no garbage collector tracking.
_DATA = {
    *("bool", "bytes", "float", "int", "str", "None", "tuple", "frozenset", "Mapping"),
    *("CacheCounters", "CacheResult", "CatalogueModel", "Changes", "Cost", "DecisionOutcome", "Failing", "GpuSource", "Liveness"),
    *("ModelStatus", "ModelTiming", "Phase", "SharedCatalogue", "WorkerEntry", "WorkerState"),
    *("Action", "Move", "Tenant"),
}


class _Field(NamedTuple):
    """A dataclass field as source text, with "" for absent parts. `factory` is an expression that builds each instance's default."""

    name: str
    annotation: str
    default: str = ""
    factory: str = ""
    is_compared: bool = True

    @property
    def parameter(self) -> str:
        if self.factory:
            return f"{self.name}: {self.annotation} | None = None"
        return f"{self.name}: {self.annotation}" + (f" = {self.default}" if self.default else "")

    @property
    def assignment(self) -> str:
        return f"self.{self.name} = " + (f"{self.factory} if {self.name} is None else {self.name}" if self.factory else self.name)


def spelled_out(source: str) -> str:
    """Return equivalent source that mypyc compiles better. Raises ValueError if a dataclass uses an unsupported feature."""
    lines = source.split("\n")
    statements = ast.parse(source).body
    for statement in statements:
        if isinstance(statement, ast.ClassDef):
            _write_methods(statement, lines)
        elif isinstance(statement, ast.Assign | ast.AnnAssign):
            lines[statement.lineno - 1] = _as_final(statement, lines[statement.lineno - 1])
    lines[(statements[0].end_lineno or 0) - 1] += _NEEDED  # after the docstring
    return "\n".join(lines)


def _as_final(statement: ast.Assign | ast.AnnAssign, line: str) -> str:
    """Return `line`, the statement's first line, with `Final` added if the statement assigns constants."""
    target, given = statement.targets[0] if isinstance(statement, ast.Assign) else statement.target, statement.value
    if isinstance(target, ast.Tuple) and isinstance(given, ast.Tuple) and statement.lineno == statement.end_lineno:
        pairs = [(ast.unparse(name), ast.unparse(each)) for name, each in zip(target.elts, given.elts, strict=True)]
        return "; ".join(f"{name}: Final = {each}" for name, each in pairs) if all(_is_constant(name) for name, _ in pairs) else line
    if not isinstance(target, ast.Name) or not _is_constant(target.id) or "Final" in line:
        return line
    kind = f"[{ast.unparse(statement.annotation)}]" if isinstance(statement, ast.AnnAssign) else ""
    return f"{target.id}: Final{kind} = {line.partition(' = ')[2]}"


def _is_constant(name: str) -> bool:
    """Return whether `name` is a constant. Single capital letters are type variables."""
    return name == "_new_tuple" or (name.isupper() and len(name.lstrip("_")) > 1)


def _write_methods(cls: ast.ClassDef, lines: list[str]) -> None:
    decorator = ast.unparse(cls.decorator_list[0]) if len(cls.decorator_list) == 1 else ""
    if not decorator.startswith(("value", "dataclass")) or "frozen=True" in decorator:
        return
    if decorator not in ("value", "dataclass(slots=True)", "dataclass(eq=False, slots=True)"):
        raise ValueError(f"{cls.name}: @{decorator} is not supported; exclude its module from compilation")
    lines[cls.decorator_list[0].lineno - 1] = f"@mypyc_attr(free_list_len=1, acyclic={_is_data(cls)})" + (
        "" if _is_generic(cls) else "\n@dataclass(init=False, eq=False)"
    )
    for each in cls.body if _is_generic(cls) else ():  # a generic dataclass fails at import, so it becomes a plain class
        if isinstance(each, ast.AnnAssign):
            lines[each.lineno - 1] = lines[each.lineno - 1].partition(" = ")[0]
    lines[(cls.end_lineno or 0) - 1] += "".join(f"\n    {method}" for method in _methods(cls, decorator))


def _is_generic(cls: ast.ClassDef) -> bool:
    return bool(cls.bases or cls.type_params)


def _is_data(cls: ast.ClassDef) -> bool:
    annotations = " ".join(ast.unparse(each.annotation) for each in cls.body if isinstance(each, ast.AnnAssign))
    return not _is_generic(cls) and _DATA.issuperset(re.findall(r"\w+", annotations))


def _methods(cls: ast.ClassDef, decorator: str) -> Iterator[str]:
    fields = [_field(each) for each in cls.body if isinstance(each, ast.AnnAssign)]
    steps = [each.assignment for each in fields]
    if any(isinstance(each, ast.FunctionDef) and each.name == "__post_init__" for each in cls.body):
        steps.append("self.__post_init__()")
    yield f"def __init__(self, {', '.join(each.parameter for each in fields)}) -> None: {'; '.join(steps) or 'pass'}"
    if _is_generic(cls):
        yield f"__match_args__: ClassVar = {tuple(each.name for each in fields)}"
    if "eq=False" in decorator:
        return
    compared = [each.name for each in fields if each.is_compared]
    alike = " and ".join(f"self.{name} == other.{name}" for name in compared) or "True"
    yield f"def __eq__(self, other: object) -> bool: return self is other or (isinstance(other, {cls.name}) and {alike})"
    yield f"def __reduce__(self) -> tuple[object, ...]: return {cls.name}, ({''.join(f'self.{each.name}, ' for each in fields)})"
    if decorator == "value":
        yield f"def __hash__(self) -> int: return hash(({''.join(f'self.{name}, ' for name in compared)}))"


def _field(statement: ast.AnnAssign) -> _Field:
    name, annotation, given = ast.unparse(statement.target), ast.unparse(statement.annotation), statement.value
    if not (isinstance(given, ast.Call) and ast.unparse(given.func) == "field"):
        return _Field(name, annotation, "" if given is None else ast.unparse(given))
    options = {each.arg: ast.unparse(each.value) for each in given.keywords}
    if unknown := options.keys() - {"default", "default_factory", "compare", "repr"}:
        raise ValueError(f"{name}: field({unknown.pop()}=...) is not supported; exclude its module from compilation")
    factory = options.get("default_factory", "")
    factory_call = factory.removeprefix("lambda: ") if factory.startswith("lambda") else factory and f"{factory}()"
    return _Field(name, annotation, options.get("default", ""), factory_call, options.get("compare") != "False")
