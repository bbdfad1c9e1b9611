"""Test the checks behind `make release`."""

import importlib.util
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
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
    candidate = release.Candidate("1.2.0", CUT, (), frozenset({"v1.1.0"}), {"experiments/1": "1.2.0"})
    assert list(release.problems(candidate)) == []
    assert candidate.tag == "v1.2.0"


@pytest.mark.parametrize(
    "change",
    [
        {"version": "1.2"},
        {"experiments": {"experiments/1": "1.1.0"}},
        {"experiments": {"experiments/1": ""}},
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


def build_images(folder: Path, *, has_buildx: bool, **settings: str) -> tuple[int, list[list[str]]]:
    """Run the image script with a stand-in `docker` that records its arguments. Return the exit code and the build commands."""
    (folder / "docker").write_text(f'#!/bin/sh\n[ "$2" = version ] && exit {int(not has_buildx)}\necho "$@" >>"{folder}/calls"\n')
    (folder / "docker").chmod(0o755)
    (folder / "calls").touch()
    environment = {"PATH": f"{folder}:{os.environ['PATH']}", **settings}
    done = subprocess.run([ROOT / "scripts/build_images.sh", "1.2.0"], env=environment, capture_output=True, check=False)
    return done.returncode, [line.split() for line in (folder / "calls").read_text().splitlines()]


def test_every_image_is_pushed_for_both_architectures(tmp_path: Path) -> None:
    code, builds = build_images(tmp_path, has_buildx=True, REGISTRY="example.com/team/")
    tags = {build[build.index("--tag") + 1]: build for build in builds}
    assert code == 0
    assert set(tags) == {
        f"example.com/team/roost-{name}:1.2.0" for name in ("coordinator", "gateway", "gossip", "worker", "client", "join")
    }
    assert all({"linux/amd64,linux/arm64", "type=registry"} <= set(build) for build in builds)
    assert "EXTRAS=cli,llamacpp" in tags["example.com/team/roost-worker:1.2.0"]
    assert "EXTRAS=cli" in tags["example.com/team/roost-gateway:1.2.0"]


def test_the_gpu_images_get_the_tags_that_compose_pulls(tmp_path: Path) -> None:
    _, (cuda, vllm) = build_images(tmp_path, has_buildx=True, REGISTRY="example.com", IMAGES="cuda vllm")
    assert {"example.com/roost-worker:1.2.0-cuda", "GPU=cuda", "SERVICE=worker"} <= set(cuda)
    assert {"example.com/roost-worker:1.2.0-vllm", "deploy/docker/vllm.Dockerfile"} <= set(vllm)


def test_a_tag_blocks_the_release_only_if_another_commit_has_it(release: ModuleType, tmp_path: Path) -> None:
    def git(*arguments: str) -> None:
        subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments], cwd=tmp_path, check=True)

    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "1.2.0"\n')
    (tmp_path / "CHANGELOG.md").write_text(CUT)
    for arguments in (("init",), ("add", "."), ("commit", "-m", "Release"), ("tag", "--annotate", "v1.2.0", "-m", "Release")):
        git(*arguments)
    assert not list(release.problems(release.read_candidate(tmp_path)))
    git("commit", "--allow-empty", "-m", "Later")
    assert list(release.problems(release.read_candidate(tmp_path)))


def test_without_buildx_images_are_skipped_but_a_push_fails(tmp_path: Path) -> None:
    assert build_images(tmp_path, has_buildx=False) == (0, [])
    assert build_images(tmp_path, has_buildx=False, REGISTRY="example.com") == (1, [])


@pytest.mark.parametrize(("settings", "expected"), [({}, {"coordinator", "gateway", "gossip"}), ({"COMPILED": "false"}, set())])
def test_a_release_compiles_the_images_that_route_requests(tmp_path: Path, settings: dict[str, str], expected: set[str]) -> None:
    _, builds = build_images(tmp_path, has_buildx=True, REGISTRY="example.com", **settings)
    compiled = {word for build in builds if "COMPILED=true" in build for word in build if word.startswith("SERVICE=")}
    assert compiled == {f"SERVICE={service}" for service in expected}
