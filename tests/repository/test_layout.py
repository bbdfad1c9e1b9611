"""Check the repository conventions that the linters and the test runner depend on."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))


def test_import_contracts_cover_every_package() -> None:
    parts = {
        f"roost.{part.parent.name}"
        for root in [*ROOT.glob("*/src/roost"), *ROOT.glob("*/*/src/roost")]
        for part in root.glob("*/__init__.py")
    }
    assert parts == set(PROJECT["tool"]["importlinter"]["root_packages"])


def test_marks_appear_only_in_test_files() -> None:
    """`pytest --marked` selects files by their text, so it would miss a mark applied in a helper."""
    helpers = [path for path in ROOT.glob("[a-z]*/**/tests/**/*.py") if not path.name.startswith("test_")] + [*ROOT.glob("tests/**/*.py")]
    assert [
        path for path in helpers if not path.name.startswith("test_") and re.search(r"mark\.(slow|theory|containers)\b", path.read_text())
    ] == []
