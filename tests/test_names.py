"""Names: what people are told to install is ours; what the code defines is used, stands once, and means one thing."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SHIPPED = ("libs", "services", "sim", "cli")
_ADVICE = re.compile(r"(pip install|install the distribution|install)\s+['\"]?roost[-_.]\w+")


def test_no_message_advises_to_install_a_name_that_is_like_ours() -> None:
    sources = [path for folder in SHIPPED for path in (ROOT / folder).glob("**/src/**/*.py")]
    found = [f"{path.relative_to(ROOT)}: {match[0]}" for path in sources for match in _ADVICE.finditer(path.read_text("utf-8"))]
    assert len(sources) > 100
    assert found == []


# --- what the code defines ------------------------------------------------------------------------

# Meant for whoever reads the wire in Python; nothing here does.
_FOR_OTHERS = {"from_refusal", "generation_request_to_wire"}
# The same word and number for rules that have nothing to do with each other.
_BY_CHANCE = {"GB", "KEY_BYTES"}
_COMMON = {0.1, 0.5, 1.0, 2.0, 5.0, 10.0}  # numbers that say nothing of whether two rules are one
# Class names that still have several meanings. None may be added: a newcomer who greps for a class shall find one.
_TWO_MEANINGS = set(
    re.findall(
        r"\w+",
        """
        Accepted Act Action Answer Applied Ask Asked Backoff CentralPlane Changes Child Choice Clients Comparison Completed Context
        Decision Driver Failures Fault FinishReason Forgotten GaveUp Generation GossipPlane Happening Judged Knowledge Left Life Line
        Load Outcome Peer Phase Plan Plane Popularity Progress Question Reader Refusal Refused Replay ReportLink Reported Reports
        Residency ResumePolicy Rng Row Rumours Sampler Seen SilenceJudged Spread Started StreamLost Tally Terms TimePassed Told Turns
        """,
    )
)


@dataclass(frozen=True, slots=True)
class Definition:
    """A name at the top of a module, and the number that it stands for, if it does."""

    name: str
    path: Path
    is_class: bool = False
    number: float | None = None


@pytest.fixture(scope="module")
def modules() -> dict[Path, ast.Module]:
    """Our own, without tests and generated code."""
    paths = [path for folder in (*SHIPPED, "bench", "scripts") for path in (ROOT / folder).rglob("*.py")]
    return {path: ast.parse(path.read_text("utf-8")) for path in paths if not {"tests", "v1"} & set(path.parts)}


def number_of(node: ast.expr | None) -> float | None:
    """What a constant's right side comes to, if it is nothing but numbers."""
    if node is None or any(not isinstance(part, ast.Constant | ast.BinOp | ast.operator) for part in ast.walk(node)):
        return None
    value = eval(ast.unparse(node))  # noqa: S307 - numbers and operators alone
    return float(value) if isinstance(value, int | float) else None


def definitions(path: Path, module: ast.Module) -> Iterator[Definition]:
    for node in module.body:
        if isinstance(node, ast.ClassDef):
            yield Definition(node.name, path, is_class=True)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield Definition(node.name, path)
        elif isinstance(node, ast.AnnAssign | ast.Assign):
            for target in [node.target] if isinstance(node, ast.AnnAssign) else node.targets:
                if isinstance(target, ast.Name):
                    yield Definition(target.id, path, number=number_of(node.value))


def words_of(module: ast.Module) -> Iterator[str]:
    """Every name that is read in a module, also in short texts: annotations and entry points are some."""
    for node in ast.walk(module):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
            yield node.id
        elif isinstance(node, ast.Attribute):
            yield node.attr
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and len(node.value) < 80:
            yield from re.findall(r"\w+", node.value)


@pytest.fixture(scope="module")
def defined(modules: dict[Path, ast.Module]) -> list[Definition]:
    shipped = ((path, module) for path, module in modules.items() if path.relative_to(ROOT).parts[0] in SHIPPED)
    found = [each for path, module in shipped for each in definitions(path, module)]
    return [each for each in found if not each.name.startswith("_")]


_FOUND_BY_FILE = "policies"  # what is there is used by being there


def test_every_public_definition_is_used_by_more_than_tests(defined: list[Definition], modules: dict[Path, ast.Module]) -> None:
    used = {word for module in modules.values() for word in words_of(module)}
    used |= set(re.findall(r"\w+", (ROOT / "pyproject.toml").read_text("utf-8")))
    unused = (each for each in defined if each.name not in used | _FOR_OTHERS and each.path.parent.name != _FOUND_BY_FILE)
    assert {each.name: str(each.path.relative_to(ROOT)) for each in unused} == {}


def test_a_rules_number_stands_in_one_place(defined: list[Definition]) -> None:
    places = defaultdict(set)
    for each in defined:
        if each.name.isupper() and each.number not in {None, *_COMMON} and each.name not in _BY_CHANCE:
            places[each.name, each.number].add(str(each.path.relative_to(ROOT)))
    twice = [f"{name} = {number:g}: {', '.join(sorted(where))}" for (name, number), where in places.items() if len(where) > 1]
    assert not twice, "\n".join(twice)


def test_a_class_name_has_one_meaning(defined: list[Definition]) -> None:
    places = defaultdict(set)
    for each in defined:
        if each.is_class:
            places[each.name].add(str(each.path.relative_to(ROOT)))
    twice = [f"{name}: {', '.join(sorted(where))}" for name, where in places.items() if len(where) > 1 and name not in _TWO_MEANINGS]
    assert not twice, "\n".join(twice)
