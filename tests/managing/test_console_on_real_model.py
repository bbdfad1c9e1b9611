"""An operator's day in the console: a real Chromium, `roost up` and a real model. The hub is a stand-in."""

import asyncio
import json
import subprocess
from pathlib import Path

import httpx
import pytest
from browsers import IN_BROWSER, MARKUP, complaints, keep, open_page
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from serve_process import ROOST, running
from stub_hub import stub_hub
from unique_ports import free_ports

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [pytest.mark.slow, needs_xllamacpp, *IN_BROWSER]
MODEL = "org/SmolLM2-GGUF:Q8_0"


class Huge(bytes):
    """A file that is only listed."""

    def __len__(self):
        return 900 * 10**9


@pytest.fixture
def served(tmp_path):
    builtin = builtin_catalogue()
    file = ModelStore(builtin, Path("~/.cache/roost/models").expanduser()).prepare(builtin.get("smollm2-135m-instruct"), print)
    with stub_hub() as hub:
        hub.publish("org/SmolLM2-GGUF", "smol-Q8_0.gguf", file.read_bytes())
        hub.publish("org/SmolLM2-GGUF", "smol-F32.gguf", Huge())
        command = [*ROOST, "up", "--workers=1", f"--log-dir={tmp_path}", "--base-worker-port=0", f"--base-metrics-port={free_ports(90)}"]
        with running(tmp_path, command, **hub.environment(tmp_path)) as served:
            served.console = served.server.printed(r"http://\S+/console/")[0]
            yield served


async def look(page, name, folder):
    """Check the open page at the widths of a phone and a desktop."""
    for width in (390, 1280):
        await page.set_viewport_size({"width": width, "height": 900})
        await keep(page, f"{name}-{width}", folder)
        boxes = "[...document.querySelectorAll('html, .scroll:has(.list)')]"
        assert not await page.evaluate(f"{boxes}.some((each) => each.scrollWidth > each.clientWidth)"), (name, width)
        assert await complaints(page) == []
    assert await page.locator("img").count() == 0


async def by_keyboard(page, role, name):
    """Reach a control with Tab, and press Enter."""
    control = page.get_by_role(role, name=name, exact=True)
    await control.wait_for()
    for _ in range(200):
        await page.keyboard.press("Tab")
        if await control.evaluate("(element) => element === document.activeElement"):
            return await page.keyboard.press("Enter")
    pytest.fail(f"Tab does not reach {name}")


async def add_model(page, folder):
    await by_keyboard(page, "link", "Models")
    await page.locator("#model-form [name=source]").fill("https://huggingface.co/org/SmolLM2-GGUF")
    await page.locator("#quantizations label").filter(has_text="F32").get_by_text("too large").wait_for()
    assert await page.get_by_role("radio", name="Q8_0").is_checked()
    await look(page, "add", folder)
    await by_keyboard(page, "button", "Add")
    await page.locator("#model-table").get_by_role("link", name=MODEL).click()
    await by_keyboard(page, "button", f"Load {MODEL}")
    await page.locator("#model-memory").get_by_text("Loaded with").wait_for()


async def chat(page, folder):
    await by_keyboard(page, "link", "Cluster")
    await page.locator("#model").select_option(MODEL)
    await page.get_by_label("System prompt").fill("Answer in one short sentence.")
    await page.get_by_label("Temperature", exact=True).fill("0")
    await page.get_by_label("Max tokens").fill("24")
    for turn, prompt in enumerate(("What is the capital of Italy?", "And of France?", "And of Spain?")):
        await page.locator("#prompt").fill(prompt)
        await page.keyboard.press("Control+Enter")
        await page.locator(".turn").nth(turn).get_by_text("tokens/s").wait_for()
    assert "Paris" in await page.locator(".response").nth(1).inner_text()
    _, _, cached, _ = (await page.locator(".turn .figures").last.inner_text()).split(" · ")
    assert int(cached.split()[0]) > 20
    await look(page, "cluster", folder)
    await page.evaluate("scrollTo(0, 0)")
    await keep(page, "console-playground", folder)


async def edit_setting(page, served, folder):
    await page.goto(f"{served.console}#model/{MODEL}")
    for value in ("many", "2"):
        await page.get_by_label("Parallel requests").fill(value)
        await page.keyboard.press("Enter")
        await page.locator(
            "[name='limits.parallel'][aria-invalid]" if value == "many" else "#settings-form-result p:has-text('Changed')"
        ).wait_for()
    await page.locator("#model-memory").get_by_text("with 2 ×").wait_for()
    assert json.loads(await asyncio.to_thread(served.roost, "models", "show", MODEL, "--json"))["settings"]["limits"] == {"parallel": 2}
    await look(page, "model", folder)


@pytest.mark.sweep(0)
async def test_an_operator_adds_chats_cancels_edits_uses_up_a_quota_and_drains(served, tmp_path):
    async with (
        open_page(served.console, {"permissions": ["clipboard-read", "clipboard-write"]}, is_refused=True) as page,
        httpx.AsyncClient(base_url=served.http.base_url, timeout=HANG_TIMEOUT_S, trust_env=False) as http,
    ):
        await add_model(page, tmp_path)
        await chat(page, tmp_path)
        await edit_setting(page, served, tmp_path)

        await by_keyboard(page, "link", "Keys")
        await page.locator("#key-form [name=name]").fill("shop")
        await page.locator("#key-form [name=tokens_per_day]").fill("5")
        await page.keyboard.press("Enter")
        await by_keyboard(page, "button", "Copy the key")
        await page.get_by_text("Copied").wait_for()
        key = await page.evaluate("navigator.clipboard.readText()")
        body = {"model": MODEL, "prompt": "Once upon a time", "max_tokens": 4000, "ignore_eos": True, "stream": True}
        headers = {"Authorization": f"Bearer {key}", "X-Request-Id": MARKUP}
        long = asyncio.create_task(http.post("/completions", json=body, headers=headers))
        await by_keyboard(page, "link", "Running")
        await page.locator("#running-table").get_by_text("decode").wait_for()
        await look(page, "running", tmp_path)
        await by_keyboard(page, "button", f"Cancel {MARKUP}")
        assert json.loads((await long).text.strip().rpartition("data: ")[2])["error"]["code"] == "cancelled"
        await page.locator("#running-result").get_by_text("Cancelled").wait_for()

        assert (await http.post("/completions", json=body, headers=headers | {"X-Request-Id": "late"})).status_code == 429
        await by_keyboard(page, "link", "Keys")
        for text in ("used up", "just now"):
            await page.locator("#key-table").get_by_text(text).wait_for()
        await look(page, "keys", tmp_path)
        await by_keyboard(page, "link", "History")
        await page.locator("#past-table tr.failed").get_by_text("quota exceeded").wait_for()
        await look(page, "history", tmp_path)
        await page.locator("#past-table tr").filter(has_text="cancelled").get_by_role("button").click()
        await page.locator("#considered").wait_for()
        await look(page, "request", tmp_path)
        await page.keyboard.press("Escape")
        for name in ("Usage", "Models"):
            await by_keyboard(page, "link", name)
            await page.locator(".list:visible tbody tr").first.wait_for()
            await look(page, name.lower(), tmp_path)

        await by_keyboard(page, "link", "Workers")
        await by_keyboard(page, "button", "Drain worker-1")
        await page.locator("#worker-result").get_by_text("takes no new requests").wait_for()
        await page.locator("#worker-list").get_by_text("draining").wait_for()
        await look(page, "workers", tmp_path)
        await by_keyboard(page, "button", "Resume worker-1")
        await page.locator("#worker-result").get_by_text("takes requests again").wait_for()

        await by_keyboard(page, "button", "Use a key")
        await page.locator("#token").fill(key)
        await page.keyboard.press("Enter")
        await page.locator("#own-quota").get_by_text("used up").wait_for()
        await look(page, "account", tmp_path)
        command = ["sh", "-c", f"{await page.locator('#curl').inner_text()} --noproxy '*'"]
        called = await asyncio.to_thread(subprocess.run, command, env={"ROOST_API_KEY": key, "PATH": "/usr/bin:/bin"}, capture_output=True)
        assert json.loads(called.stdout)["error"]["type"] == "insufficient_quota"
