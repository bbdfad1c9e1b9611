"""Open the web console in a real Chromium. REWRITE_PICTURES=1 regenerates the screenshots in the docs."""

import contextlib
import os
import shutil
import sys
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hang_timeout import HANG_TIMEOUT_S
from PIL import Image

if TYPE_CHECKING:
    from playwright.async_api import Page

BROWSER = next(filter(None, map(shutil.which, ("chromium-headless-shell", "chromium", "google-chrome"))), None)
PICTURES = Path(__file__).parents[2] / "docs/pictures"
IN_DOCUMENTS = {"console-playground", "console-models"}
MARKUP = "<img src=x onerror=alert(1)>"

IN_BROWSER = [pytest.mark.xdist_group("browser"), pytest.mark.skipif(BROWSER is None, reason="needs Chromium")]
axe = pytest.importorskip("axe_playwright_python.async_playwright", reason="needs axe-core: pip install --group browser")
playwright = pytest.importorskip("playwright.async_api", reason="needs Playwright: pip install --group browser")


def launch_options() -> dict[str, object]:
    if sys.platform != "linux":
        return {"executable_path": BROWSER, "args": ["--no-sandbox"]}
    wrapper = Path(__file__).with_name("without_netlink.py")
    environment = {**os.environ, "PROGRAM": BROWSER, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    return {"executable_path": wrapper, "args": ["--no-sandbox"], "env": environment}


@contextlib.asynccontextmanager
async def open_page(url: str, options: Mapping[str, object] | None = None, *, is_refused: bool = False) -> AsyncIterator[Page]:
    """Open the page, and assert at the end that it logged no error except expected rejections."""
    errors: list[str] = []
    async with playwright.async_playwright() as started:
        browser = await started.chromium.launch(**launch_options())
        page = await browser.new_page(**{"viewport": {"width": 1280, "height": 900}, **(options or {})})
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        page.set_default_timeout(HANG_TIMEOUT_S * 1000)
        await page.goto(url)
        if not is_refused:  # the page lists events only from its first update on
            try:
                await page.get_by_role("status").get_by_text("live").wait_for()
            except playwright.TimeoutError:
                pytest.fail(f"the page's status stayed {await page.get_by_role('status').all_inner_texts()}, with the errors {errors}")
        yield page
        await browser.close()
    assert [error for error in errors if not (is_refused and "Failed to load resource" in error)] == []


async def keep(page: Page, name: str, folder: Path) -> None:
    is_documents = name in IN_DOCUMENTS
    folder = PICTURES if is_documents and os.environ.get("REWRITE_PICTURES") else folder
    path = folder / f"{name}.png"
    await page.screenshot(path=path, full_page=not is_documents)
    if folder == PICTURES:
        Image.open(path).quantize(256).save(path, optimize=True)  # a third of the size, with no visible change


async def complaints(page: Page) -> list[str]:
    """Return the accessibility violations that axe-core finds."""
    found = await axe.Axe().run(page)
    return [
        f"{each['id']}: {each['nodes'][0]['html']}" for each in found.response["violations"] if each["impact"] in {"serious", "critical"}
    ]
