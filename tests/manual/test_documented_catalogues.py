"""Parse every model catalogue in the manual and in examples/."""

import re
from pathlib import Path

import pytest

from roost.cluster.catalogue import parse_catalogue

ROOT = Path(__file__).parents[2]
DOCUMENTS = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
BLOCKS = [
    (path, block)
    for path in DOCUMENTS
    for block in re.findall(r"^```toml\n(.*?)^```", path.read_text("utf-8"), re.DOTALL | re.MULTILINE)
    if "[models" in block
]
EXAMPLES = sorted((ROOT / "examples").rglob("*.toml"))


@pytest.mark.parametrize(("path", "block"), BLOCKS, ids=[f"{path.name}-{number}" for number, (path, _) in enumerate(BLOCKS)])
def test_a_documented_catalogue_parses(path: Path, block: str) -> None:
    catalogue = parse_catalogue(block, str(path))
    assert len(catalogue) + len(catalogue.overrides) >= 1


@pytest.mark.parametrize("path", EXAMPLES, ids=[path.name for path in EXAMPLES])
def test_an_example_catalogue_parses(path: Path) -> None:
    assert len(parse_catalogue(path.read_text("utf-8"), path.name)) >= 1


def test_catalogues_were_found() -> None:
    assert BLOCKS
    assert len(EXAMPLES) >= 3
