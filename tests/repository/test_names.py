"""Names: install hints name our distribution, public definitions are used, and class names are unique."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

pytestmark = pytest.mark.xdist_group("names")  # the source is parsed once
ROOT = Path(__file__).parents[2]
SHIPPED = ("libs", "services", "sim", "cli")
_ADVICE = re.compile(r"(pip install|install the distribution|install)\s+['\"]?roost[-_.]\w+")


def test_no_message_advises_to_install_a_name_that_is_like_ours() -> None:
    sources = [path for folder in SHIPPED for path in (ROOT / folder).glob("**/src/**/*.py")]
    found = [f"{path.relative_to(ROOT)}: {match[0]}" for path in sources for match in _ADVICE.finditer(path.read_text("utf-8"))]
    assert len(sources) > 100
    assert found == []


# --- what the code defines ------------------------------------------------------------------------

# Public API that only users call: a wire helper.
_USED_ONLY_BY_USERS = {"from_refusal"}
# Class names that are defined twice. Do not add any: a search for a class should find one definition.
_DUPLICATE_CLASS_NAMES = {
    "Action",  # the scheduler's, and the public roost.worker.Action
    "Decision",  # the scheduler's, and the client's public result
}


@dataclass(frozen=True, slots=True)
class Definition:
    """A module-level name."""

    name: str
    path: Path
    is_class: bool = False


@pytest.fixture(scope="module")
def modules() -> dict[Path, ast.Module]:
    """Parse our modules, without tests and generated code."""
    paths = [path for folder in (*SHIPPED, "bench", "scripts") for path in (ROOT / folder).rglob("*.py")]
    return {path: ast.parse(path.read_text("utf-8")) for path in paths if not {"tests", "v1"} & set(path.parts)}


def definitions(path: Path, module: ast.Module) -> Iterator[Definition]:
    for node in module.body:
        if isinstance(node, ast.ClassDef):
            yield Definition(node.name, path, is_class=True)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield Definition(node.name, path)
        elif isinstance(node, ast.AnnAssign | ast.Assign):
            for target in [node.target] if isinstance(node, ast.AnnAssign) else node.targets:
                if isinstance(target, ast.Name):
                    yield Definition(target.id, path)


def words_of(module: ast.Module) -> Iterator[str]:
    """Yield every name that a module reads, including those in short strings such as annotations and entry points."""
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


_DISCOVERED = "policies"  # the registry finds policies by scanning this package


def is_discovered(path: Path) -> bool:
    return path.parent.name == _DISCOVERED or (path.name == "policy.py" and path.parents[1].name == _DISCOVERED)


def test_every_public_definition_is_used_by_more_than_tests(defined: list[Definition], modules: dict[Path, ast.Module]) -> None:
    used = {word for module in modules.values() for word in words_of(module)}
    used |= set(re.findall(r"\w+", (ROOT / "pyproject.toml").read_text("utf-8")))
    assert {each.name for each in defined} >= _USED_ONLY_BY_USERS
    used |= _USED_ONLY_BY_USERS
    unused = (each for each in defined if each.name not in used and not is_discovered(each.path))
    assert {each.name: str(each.path.relative_to(ROOT)) for each in unused} == {}


def test_class_names_are_unique(defined: list[Definition]) -> None:
    places = defaultdict(set)
    for each in defined:
        if each.is_class:
            places[each.name].add(str(each.path.relative_to(ROOT)))
    duplicates = {name: sorted(where) for name, where in places.items() if len(where) > 1}
    assert set(duplicates) == _DUPLICATE_CLASS_NAMES, duplicates
