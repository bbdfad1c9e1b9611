"""Build the documentation site, which fails on any broken link."""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_site_builds_without_broken_links(tmp_path: Path) -> None:
    built = subprocess.run([sys.executable, ROOT / "scripts/build_site.py", tmp_path], capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stdout + built.stderr
    start = (tmp_path / "index.html").read_text("utf-8")
    assert "docs/start/first-request.html" in start
    assert "<title>Roost</title>" in start
    assert (tmp_path / "proto/roost/v1/index.html").exists(), "a linked folder gets an index page"
    for rules in (ROOT / "deploy/prometheus/rules").glob("*.yml"):
        for page, anchor in re.findall(r"(docs/[\w/]+)\.md#([\w-]+)", rules.read_text("utf-8")):
            assert f'id="{anchor}"' in (tmp_path / f"{page}.html").read_text("utf-8"), f"broken runbook link in {rules.name}"


def test_every_page_that_the_product_names_exists() -> None:
    files = ["*/src/*.py", "deploy", "docker-compose*", ".env.example", "examples", "proto"]
    listed = subprocess.run(["git", "grep", "-hoIE", r"[ (]docs/[a-z/-]+\.md", "--", *files], cwd=ROOT, capture_output=True, check=False)
    pages = {line[1:] for line in listed.stdout.decode().splitlines()}
    assert [page for page in pages if not (ROOT / page).is_file() or (ROOT / page).read_text("utf-8").startswith("# This page has")] == []


def test_the_index_links_to_every_page() -> None:
    linked = set(re.findall(r"\]\(([\w/-]+\.md)", (ROOT / "docs/README.md").read_text("utf-8")))
    pages = {page.relative_to(ROOT / "docs").as_posix() for page in ROOT.glob("docs/*/*.md") if page.parent.name != "guides"}
    assert linked == pages
