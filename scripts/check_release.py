"""Check that this commit can be released: the changelog and the experiments have its version, the tree is clean, and the tag is unused."""

import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).parents[1]
_VERSION = re.compile(r"\d+\.\d+\.\d+((a|b|rc)\d+)?")
_SECTION = re.compile(r"^## (.+)$", re.MULTILINE)
_DATED = re.compile(r"(?P<version>\S+) \(\d{4}-\d{2}-\d{2}\)")


@dataclass(frozen=True, slots=True)
class Candidate:
    """The state of a checkout to release. `changes` lists uncommitted files, and `tags` the git tags of other commits.

    `experiments` has the version that made each report, by the report's folder. Before 0.5.0, a report stated none.
    """

    version: str
    changelog: str
    changes: tuple[str, ...]
    tags: frozenset[str]
    experiments: Mapping[str, str] = field(default_factory=dict)

    @property
    def tag(self) -> str:
        return f"v{self.version}"


def problems(candidate: Candidate) -> Iterator[str]:
    """Yield each problem that blocks the release, with its fix."""
    if _VERSION.fullmatch(candidate.version) is None:
        yield f"pyproject.toml: version {candidate.version!r} is not like 1.2.3 or 1.2.3rc1"
    if candidate.tag in candidate.tags:
        yield f"the tag {candidate.tag} already exists: raise the version in pyproject.toml"
    yield from _changelog_problems(candidate)
    for folder, version in candidate.experiments.items():
        if version != candidate.version:
            yield f"{folder} is from {version or 'an earlier version'}: run the command in its report.md, and update the modes' page"
    if candidate.changes:
        yield f"the working tree has changes, such as {candidate.changes[0]!r}: commit or stash {len(candidate.changes)} file(s)"


def _changelog_problems(candidate: Candidate) -> Iterator[str]:
    sections = [(match[1], match.end()) for match in _SECTION.finditer(candidate.changelog)]
    if not sections or sections[0][0] != "Unreleased":
        yield 'CHANGELOG.md: the first section is not "## Unreleased": add an empty one for future changes'
        return
    starts = [*(start for _, start in sections[1:]), len(candidate.changelog)]
    if "\n- " in candidate.changelog[sections[0][1] : starts[0]]:
        yield f'CHANGELOG.md: "## Unreleased" still has entries: move them to "## {candidate.version} (YYYY-MM-DD)"'
    elif len(sections) < 2 or not ((found := _DATED.fullmatch(sections[1][0])) and found["version"] == candidate.version):
        yield f'CHANGELOG.md: the second section is not "## {candidate.version} (YYYY-MM-DD)"'


def read_candidate(root: Path) -> Candidate:
    """Read the version, changelog and git state of the checkout at `root`."""
    project = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]
    changelog = (root / "CHANGELOG.md").read_text("utf-8")
    results = sorted(root.glob("experiments/**/results.json"))
    experiments = {str(path.parent.relative_to(root)): json.loads(path.read_bytes()).get("version", "") for path in results}
    changes = _git(root, "status", "--porcelain")
    # The release workflow runs on a commit that has just been tagged.
    tags = frozenset(_git(root, "tag", "--list")) - frozenset(_git(root, "tag", "--points-at", "HEAD"))
    return Candidate(project["version"], changelog, changes, tags, experiments)


def main() -> int:
    """Print the tag command and return 0, or print each problem to stderr and return 1."""
    candidate = read_candidate(ROOT)
    found = list(problems(candidate))
    for problem in found:
        sys.stderr.write(f"{problem}\n")
    if not found:
        print(f"ready: git tag --annotate {candidate.tag} --message 'Roost {candidate.version}'")
    return 1 if found else 0


def _git(root: Path, *arguments: str) -> tuple[str, ...]:
    result = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True)  # noqa: S607 - use git from PATH
    return tuple(result.stdout.splitlines())


if __name__ == "__main__":
    sys.exit(main())
