"""The console's playground in a real Chromium: with a scripted stand-in cluster, and with the processes of `roost up`."""

import asyncio
import re
import sys

import httpx
import pytest
from browsers import IN_BROWSER, MARKUP, complaints, keep, open_page
from certificates import NEEDS_OPENSSL
from client_peers import WorkerScript
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_gateway_port, free_ports

from roost.console.playground import MAX_BODY_BYTES
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token

pytestmark = [pytest.mark.slow, *IN_BROWSER]


def console_url(running):
    return f"http://127.0.0.1:{running.metrics_port}/console/"


async def send(page, model, prompt):
    await page.get_by_role("combobox", name="Model").select_option(model)
    await page.get_by_role("textbox", name="Prompt", exact=True).fill(prompt)
    await page.get_by_role("button", name="Send").click()


def tile(page, name):
    return page.locator(".tiles > div").filter(has=page.get_by_text(name, exact=True))


@pytest.mark.parametrize("options", [{"color_scheme": "dark"}, {"viewport": {"width": 390, "height": 800}}])
async def test_markup_in_prompt_response_model_name_and_request_id_stays_text(cluster, running, options, monkeypatch, tmp_path):
    worker = await cluster.add_worker("a", WorkerScript(tokens=[MARKUP[:9], MARKUP[9:], "\n\ndata: </span><script>alert(1)</script>"]))
    state = cluster.scheduler.state()
    state.models[1].model.name = MARKUP
    monkeypatch.setattr(cluster.scheduler, "state", lambda: state)
    async with open_page(console_url(running), options) as page, httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as http:
        await send(page, MARKUP, MARKUP)
        await page.locator("#progress").get_by_text("Done").wait_for()
        assert await page.locator(".response").last.text_content() == "".join(worker.scripts[0].tokens)
        assert f"a has {MARKUP} ready" in await page.locator("#reason").inner_text()
        assert worker.calls[0].prompt.messages[0].content == MARKUP
        api = f"http://127.0.0.1:{running.http_port}/v1/completions"
        await http.post(api, json={"model": "lama-7b", "prompt": "x"}, headers={"x-request-id": MARKUP})
        await tile(page, "Failed requests").get_by_text("0 of 2").wait_for()
        await keep(page, "playground-markup", tmp_path)
        assert await complaints(page) == []
        await page.get_by_role("button", name=MARKUP).wait_for()
        assert await page.locator("body img, body script").count() == 0


async def test_a_prompt_can_be_stopped_and_errors_are_shown(cluster, running):
    worker = await cluster.add_worker("a", WorkerScript(hangs_after=2))
    async with open_page(console_url(running)) as page:
        await send(page, "tiny", "Hi")
        await page.locator(".response").last.get_by_text("Hello,").wait_for()
        await page.get_by_role("button", name="Stop").click()
        await asyncio.wait_for(worker.cancelled.wait(), HANG_TIMEOUT_S)
        await send(page, "tiny", "é" * (MAX_BODY_BYTES // 2))
        await page.locator("#progress.bad").get_by_text(str(MAX_BODY_BYTES)).wait_for()
        cluster.scheduler.workers.clear()
        await send(page, "tiny", "Hi")
        await page.locator("#progress.bad").get_by_text("every worker is excluded").wait_for()
    assert len(worker.requests) == 1


@NEEDS_OPENSSL
@pytest.mark.parametrize("role", [Role.CLIENT, Role.MONITOR])
async def test_the_form_is_offered_only_to_a_role_that_may_run_requests(cluster, server_tls, role, tmp_path):
    await cluster.add_worker("a")
    token, tokens = new_token(), tmp_path / "tokens"
    tokens.write_text(line_for(token, role, "ann"))
    tokens.chmod(0o600)
    async with (
        gateway_for(cluster.scheduler.address, tokens=tokens, **server_tls) as running,
        open_page(console_url(running), is_refused=True) as page,
    ):
        await page.get_by_label("Token", exact=True).fill(token)
        await page.get_by_role("button", name="Sign in").click()
        if role is Role.CLIENT:
            await page.get_by_role("link", name="Playground").click()
            await send(page, "tiny", "Hi")
            await page.get_by_text("Hello, world").wait_for()
        else:
            await page.locator("#limits").get_by_text("ann").wait_for()
            assert await page.get_by_role("button", name="Send").is_hidden()


async def test_a_page_of_another_origin_cannot_run_a_prompt(cluster, running):
    await cluster.add_worker("a")
    post = """(url) => Promise.allSettled(["cors", "no-cors"].map((mode) => fetch(url, {
        method: "POST", mode, headers: {"Content-Type": "application/json"}, body: '{"model": "tiny", "prompt": "x", "max_tokens": 1}'
    })))"""
    async with open_page(console_url(running), is_refused=True) as page:
        other = await page.context.browser.new_page()
        await other.goto(f"http://127.0.0.1:{running.http_port}/health")
        await other.evaluate(post, f"{console_url(running)}playground")
        assert not cluster.scheduler.requests
        await page.evaluate(post, f"{console_url(running)}playground")
        await page.locator("#request-list li").first.wait_for()


@pytest.mark.sweep(0)
async def test_the_console_that_roost_up_prints_leads_to_a_working_playground(tmp_path):
    base = free_ports(90)
    ports = [f"--coordinator-port={base}", f"--base-worker-port={base}", f"--base-metrics-port={base + 5}"]
    command = [
        "-m",
        "roost.cli",
        "up",
        "--simulated",
        "--workers=2",
        f"--log-dir={tmp_path}",
        *ports,
        f"--gateway-port={free_gateway_port()}",
    ]
    up = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=asyncio.subprocess.PIPE)
    try:
        printed = await asyncio.wait_for(up.stdout.readuntil(b"/console/"), HANG_TIMEOUT_S)
        [console] = re.findall(r"http://\S+/console/\S*", printed.decode())
        async with open_page(console, {"viewport": {"width": 1280, "height": 760}}) as page:
            await page.get_by_label("Max tokens").fill("32")
            for action in ("cold start", "warm"):
                await send(page, "opt-1.3b", "Why is the sky blue?" if action == "cold start" else "And at night?")
                await tile(page, "Action").get_by_text(action).wait_for()
                await page.locator("#progress").get_by_text("Done").wait_for()
            assert await page.locator(".response").last.inner_text()
            await tile(page, "Failed requests").get_by_text("0 of 2").wait_for()
            await tile(page, "Time to first token").get_by_text("mean of 2").wait_for()
            await page.locator("#run-id button").click()
            await page.get_by_role("dialog").get_by_role("rowheader", name="worker-").first.wait_for()
    finally:
        up.terminate()
        await up.communicate()
