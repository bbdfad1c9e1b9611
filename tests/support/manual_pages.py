"""The manual's pages, by the test that runs their commands."""

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
GUIDES = [
    DOCS / f"{name}.md"
    for name in (
        "deploy/one-machine",
        "call/agents",
        "call/batches",
        "models/add",
        "models/memory",
        "models/moving",
        "models/vllm",
        "operate/slow-requests",
    )
]
# By the other tests of tests/manual, test_join_in_namespaces.py, test_distribution.py, tests/containers and tests/kubernetes.
_OWN_TESTS = (
    "deploy/kubernetes.md",
    "start/*",
    "call/*",
    "*/compose.md",
    "deploy/machines.md",
    "operate/upgrading.md",
    "reference/grpc.md",
    "*/integrations.md",
)
OTHERS = [page for page in sorted(DOCS.glob("*/*.md")) if page not in GUIDES and not any(map(page.match, _OWN_TESTS))]


def blocks_of(page, section=""):
    """Return the language and text of each code block of a page, or of one of its sections."""
    text = (DOCS / page).read_text("utf-8")
    if section:
        text = text.split(f"\n## {section}\n")[1].split("\n## ")[0]
    return re.findall(r"^```(\S*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
