"""Import rules: a package's name says whether it is pure, pure packages import only each other, and there are no cycles."""

import re
import tomllib
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parents[2]
PURE = frozenset({"core", "protocol", "scheduler", "cluster", "flow", "relay"})
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGES = PROJECT["tool"]["importlinter"]["root_packages"]
FORBIDDEN = next(each for each in PROJECT["tool"]["importlinter"]["contracts"] if each["name"].startswith("Pure code"))
# The simulator also needs the wire encoding, because gossip budgets count encoded bytes.
BESIDE_CORES = {"roost.gossip.wire.codec", "roost.gossip.wire.record_format"}


@pytest.fixture(scope="module")
def graph() -> grimp.ImportGraph:
    return grimp.build_graph(*PACKAGES, include_external_packages=True, exclude_type_checking_imports=True, cache_dir=None)


def pure_packages() -> Iterator[str]:
    """Every package whose name says that it is pure."""
    for folder in [*ROOT.glob("*/src/roost/**"), *ROOT.glob("*/*/src/roost/**")]:
        if folder.is_dir() and folder.name in PURE and (folder / "__init__.py").exists():
            inside = folder.relative_to(ROOT).parts  # the checkout, too, may be called roost
            yield ".".join(inside[inside.index("roost") :])


def test_the_known_pure_packages_are_found() -> None:
    assert {"roost.cluster", "roost.scheduler", "roost.flow", "roost.gossip.core", "roost.gossip.protocol", "roost.worker.core"} <= set(
        pure_packages()
    )


@pytest.mark.parametrize("package", sorted(set(pure_packages())))
def test_a_pure_package_is_covered_by_the_import_contract(package: str) -> None:
    """The contract lists packages by name or pattern, so it would miss a pure package at another depth."""
    sources = FORBIDDEN["source_modules"]
    assert package in sources or f"roost.*.{package.rpartition('.')[2]}" in sources


@pytest.mark.parametrize("package", sorted(set(pure_packages())))
def test_a_pure_package_imports_only_pure_packages(package: str, graph: grimp.ImportGraph) -> None:
    pure = set(pure_packages())
    inside = {package, *graph.find_descendants(package)}
    known = {there for here in inside for there in graph.find_modules_directly_imported_by(here) if there.startswith("roost.")}
    assert not {there for there in known if not any(there == each or there.startswith(f"{each}.") for each in pure)}
    external = {there for here in inside for there in graph.find_modules_directly_imported_by(here) if not there.startswith("roost.")}
    assert not external & set(FORBIDDEN["forbidden_modules"])


def modules_marked_pure() -> Iterator[str]:
    """Yield the modules whose docstring promises "no IO"."""
    for source in [*ROOT.glob("*/src"), *ROOT.glob("*/*/src")]:
        for path in source.rglob("[!_]*.py"):
            docstring = re.match(r'""".*?"""', path.read_text("utf-8"), re.DOTALL)
            if docstring and re.search(r"\b[Nn]o IO\b", docstring[0]):
                yield ".".join(path.relative_to(source).with_suffix("").parts)


def test_a_module_marked_as_pure_does_no_io(graph: grimp.ImportGraph) -> None:
    marked = list(modules_marked_pure())
    assert marked
    does_io = set(FORBIDDEN["forbidden_modules"]) - {"pydantic"}
    impure = {module: graph.find_modules_directly_imported_by(module) & does_io for module in marked}
    assert {module: found for module, found in impure.items() if found} == {}


def test_there_is_no_import_cycle_even_under_type_checking() -> None:
    graph = grimp.build_graph(*PACKAGES, exclude_type_checking_imports=False, cache_dir=None)
    ours = [module for module in graph.modules if module.startswith("roost.")]
    sorter = TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in ours})
    try:
        sorter.prepare()
    except CycleError as error:
        raise AssertionError(f"import cycle: {error.args[1]}") from error


def test_the_simulator_imports_only_pure_packages(graph: grimp.ImportGraph) -> None:
    pure = tuple(f"{package}." for package in pure_packages())
    impure = {
        (here, there)
        for here in graph.find_descendants("roost.sim")
        for there in graph.find_modules_directly_imported_by(here)
        if there.startswith("roost.") and not there.startswith(("roost.sim", *pure)) and there not in BESIDE_CORES
    }
    assert not impure


def test_the_libraries_import_no_library_but_the_base(graph: grimp.ImportGraph) -> None:
    library_of = {f"roost.{each.name}": each.relative_to(ROOT).parts[1] for each in ROOT.glob("libs/*/src/roost/*")}
    upward = [
        f"{module} imports {imported}"
        for module in sorted(graph.modules)
        if (own := library_of.get(_package_of(module))) is not None
        for imported in graph.find_modules_directly_imported_by(module)
        if imported.startswith("roost.") and library_of.get(_package_of(imported)) not in ("base", own)
    ]
    assert not upward


def _package_of(module: str) -> str:
    return ".".join(module.split(".")[:2])
