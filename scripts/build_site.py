"""Build the documentation as a static site that works offline.

The Markdown pages and the files that they link to are first copied to a temporary folder. A broken link fails the build.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import yaml

ROOT: Final = Path(__file__).resolve().parents[1]
CONFIGURATION: Final = ROOT / "deploy/site/mkdocs.yml"
LINK: Final = re.compile(r"(\]\()(?!https?:|#|mailto:)([^)#\s]+)([^)]*\))")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", nargs="?", type=Path, default=ROOT / "build/site", help="output directory (default build/site)")
    site = parser.parse_args().directory.resolve()
    with tempfile.TemporaryDirectory() as temporary:
        pages = Path(temporary) / "pages"
        collect_pages(pages)
        configuration = Path(temporary) / "mkdocs.yml"
        settings = yaml.safe_load(CONFIGURATION.read_text("utf-8")) | {"docs_dir": str(pages), "site_dir": str(site)}
        configuration.write_text(yaml.safe_dump(settings, sort_keys=False), "utf-8")
        command = [sys.executable, "-m", "mkdocs", "--quiet", "build", "--strict", "--config-file", str(configuration)]
        built = subprocess.run(command, check=False, env=os.environ | {"NO_MKDOCS_2_WARNING": "1"})
    if not built.returncode:
        print(f"{site / 'index.html'}\nto use search, run: python3 -m http.server --bind 127.0.0.1 --directory {site}")
    return built.returncode


def collect_pages(pages: Path) -> None:
    """Copy every Markdown page and its linked files into `pages`, keeping their paths."""
    folders = (each for each in ROOT.iterdir() if each.is_dir() and not each.name.startswith((".", "build", "dist")))
    for page in (*ROOT.glob("*.md"), *(found for folder in folders for found in folder.rglob("*.md"))):
        _write(pages / page.relative_to(ROOT), _copy_linked_files(page, pages))


def _copy_linked_files(page: Path, pages: Path) -> str:
    return LINK.sub(lambda link: link[1] + _copy_link_target(page, link[2], pages) + link[3], page.read_text("utf-8"))


def _copy_link_target(page: Path, link: str, pages: Path) -> str:
    """Copy a link's target and return the link to use. A linked folder gets an index page."""
    target = (page.parent / link).resolve()
    at = pages / target.relative_to(ROOT)
    if target.is_dir():
        names = sorted(each.name for each in target.iterdir() if each.is_file())
        for name in names:
            _copy(target / name, at / name)
        if "README.md" not in names:
            _write(at / "index.md", f"# {target.name}\n\n" + "\n".join(f"- [{name}]({name})" for name in names))
        return f"{link.rstrip('/')}/{'README' if 'README.md' in names else 'index'}.md"
    if target.suffix != ".md" and target.exists():
        _copy(target, at)
    return link


def _copy(file: Path, to: Path) -> None:
    to.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(file, to)


def _write(page: Path, text: str) -> None:
    page.parent.mkdir(parents=True, exist_ok=True)
    page.write_text(text, "utf-8")


if __name__ == "__main__":
    sys.exit(main())
