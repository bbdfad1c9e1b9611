"""Test the checks behind `make release`."""

from __future__ import annotations

import importlib.util
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

ROOT = Path(__file__).parents[1]
CUT = "# Changelog\n\n## Unreleased\n\n## 1.2.0 (2026-11-30)\n\n- Something.\n"


@pytest.fixture(scope="module")
def release() -> ModuleType:
    spec = importlib.util.spec_from_file_location("check_release", ROOT / "scripts/check_release.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["check_release"] = module  # dataclasses look their module up by name
    spec.loader.exec_module(module)
    return module


def test_a_dated_changelog_a_clean_tree_and_an_unused_tag_pass(release: ModuleType) -> None:
    candidate = release.Candidate("1.2.0", CUT, (), frozenset({"v1.1.0"}))
    assert list(release.problems(candidate)) == []
    assert candidate.tag == "v1.2.0"


@pytest.mark.parametrize(
    "change",
    [
        {"version": "1.2"},
        {"tags": frozenset({"v1.2.0"})},
        {"changes": (" M README.md", "?? x")},
        {"changelog": CUT.replace("## 1.2.0 (2026-11-30)\n\n", "")},
        {"changelog": CUT.replace("1.2.0 (", "1.1.0 (")},
        {"changelog": CUT.replace(" (2026-11-30)", "")},
        {"changelog": "# Changelog\n"},
    ],
)
def test_an_unready_release_is_rejected(release: ModuleType, change: dict[str, Any]) -> None:
    good = release.Candidate("1.2.0", CUT, (), frozenset())
    assert list(release.problems(replace(good, **change)))
