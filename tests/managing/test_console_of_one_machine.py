"""What a user of `roost serve` reads, in a real Chromium and in the API's errors. The models are tiny GGUF files."""

import asyncio
import re

import gguf
import pytest
from browsers import IN_BROWSER, MARKUP, complaints, open_page
from engine_subjects import needs_xllamacpp
from serve_process import serving
from stub_hub import stub_hub
from tiny_encoders import write_tiny_bert
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, needs_xllamacpp, *IN_BROWSER]
CLUSTER_WORDS = re.compile(r"worker|coordinator|catalogue|cluster|scheduler|replica|expected cost", re.IGNORECASE)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("one")
    (models := folder / "models").mkdir()
    for number in range(8):
        write_tiny_gguf(models / f"chat-{number}.gguf", seed=number)
    write_tiny_bert(models / "embedder.gguf", pooling=gguf.PoolingType.MEAN)
    with stub_hub() as hub, serving(folder, models, **hub.environment(folder)) as served:
        hub.publish("org/Tiny-GGUF", "tiny-Q8_0.gguf", (models / "chat-0.gguf").read_bytes())
        served.console = served.server.printed(r"http://\S+/console/")[0]
        served.token = (folder / "state/gateway/console.token").read_text().strip()
        yield served


async def check(page):
    for width in (390, 1280):
        await page.set_viewport_size({"width": width, "height": 900})
        assert CLUSTER_WORDS.findall(await page.inner_text("body")) == []
        assert await page.evaluate("document.documentElement.scrollWidth") <= width
        assert await complaints(page) == []


async def test_the_console_opens_on_the_loaded_models_and_no_page_speaks_of_a_cluster(served):
    served.complete("chat-7").raise_for_status()
    async with open_page(served.console) as page:
        await page.locator("#overview-memory").get_by_text("chat-7").wait_for()
        await page.locator("#overview-table tr:has(.state-loaded) th").get_by_text("chat-7").wait_for()
        await page.get_by_role("link", name="All 9 models").wait_for()
        await check(page)
        shown = {"models": ".state-loaded", "model/chat-7": "#model-applied-facts dd", "history": "#past-table button"}
        shown |= dict.fromkeys(("running", "keys"), "caption:text('None')")
        for name, selector in shown.items():
            await page.goto(f"{served.console}#{name}")
            await page.locator(f"{selector}:visible").first.wait_for()
            await check(page)
        await page.get_by_role("link", name="Overview").click()
        await page.get_by_role("button", name="Unload chat-7").click()
        await page.locator("#overview-memory").get_by_text("chat-7").wait_for(state="detached")


async def test_a_sign_in_link_signs_the_browser_in_and_leaves_the_address_bar(served):
    as_through_a_proxy = {"extra_http_headers": {"via": "1.1 relay"}}  # so that the owner is not recognised
    async with open_page(served.console, as_through_a_proxy, is_refused=True) as page:
        await page.get_by_role("status").get_by_text("live").wait_for()
        assert not await page.locator("#pages a:visible").count()
        await page.goto(f"{served.console}#token={served.token}")
        await page.get_by_role("link", name="All 9 models").wait_for()
        assert page.url == served.console
        await page.get_by_role("button", name="Sign out").click()
        await page.locator("#sign-out").wait_for(state="hidden")
        assert await page.evaluate("localStorage.length") == 0


async def test_the_playground_offers_chat_models_and_samples_as_the_model_does(served):
    await asyncio.to_thread(served.roost, "models", "set", "chat-1", "request.defaults.temperature=0")
    body = {"model": "chat-1", "messages": [{"role": "user", "content": "ba be"}], "max_tokens": 24}
    greedy = served.http.post("/chat/completions", json=body).json()["choices"][0]["message"]["content"]
    async with open_page(served.console) as page:
        await page.locator("#model").select_option("chat-1")
        assert await page.locator("#model option").all_inner_texts() == [f"chat-{number}" for number in range(8)]
        await page.get_by_label("Max tokens").fill("24")
        for temperature, is_greedy in (("", True), ("2", False)):
            await page.get_by_role("button", name="New chat").click()
            await page.get_by_label("Temperature", exact=True).fill(temperature)
            await page.locator("#prompt").fill("ba be")
            await page.get_by_role("button", name="Send").click()
            await page.locator("#progress").get_by_text("Done").wait_for()
            assert (await page.locator(".response").text_content() == greedy) is is_greedy
        await check(page)


@pytest.mark.parametrize("fields", [{"model": MARKUP}, {"messages": [{"role": "user", "content": "ba " * 9000}]}], ids=["roost", "server"])
@pytest.mark.sweep(1)
async def test_a_failed_request_shows_the_error_that_its_client_got(served, fields):
    body = {"model": "chat-2", "messages": [{"role": "user", "content": "ba"}]} | fields
    response = served.http.post("/chat/completions", json=body)
    message = response.json()["error"]["message"]
    async with open_page(served.console, is_refused=True) as page:
        await page.locator("#request-list").get_by_text(message).wait_for()
        await page.get_by_role("link", name="History").click()
        await page.locator("#past-table tr.failed").filter(has_text=body["model"]).get_by_role("button").click()
        await page.get_by_role("dialog").get_by_text(message).wait_for()
        await check(page)
        assert await page.locator("img").count() == 0


async def test_a_found_models_form_shows_an_error_at_its_field_saves_and_resets(served):
    async with open_page(f"{served.console}#model/chat-3", is_refused=True) as page:
        await page.locator("#model-applied-facts").get_by_text("chat-3.gguf").wait_for()
        assert await page.locator("#settings-form [name=source]").is_hidden()
        field, error = page.get_by_label("Parallel requests"), page.locator(".field-error")
        await field.fill("many")
        await field.press("Enter")
        assert (await error.inner_text()).startswith("Parallel requests: ")
        assert (await error.bounding_box())["x"] == (await field.bounding_box())["x"]
        await field.fill("3")
        await field.press("Enter")
        applied = page.locator("#model-applied tr").filter(has_text="limits.parallel").get_by_text("3", exact=True)
        await applied.wait_for()
        await check(page)
        assert await page.get_by_role("button", name="Remove").count() == 0
        page.once("dialog", lambda dialog: dialog.accept())
        await page.get_by_role("button", name="Reset settings").click()
        await applied.wait_for(state="detached")
        assert await field.input_value() == ""


@pytest.mark.sweep(0)
async def test_removing_a_downloaded_model_says_what_that_freed(served):
    name = "org/Tiny-GGUF:Q8_0"
    async with open_page(f"{served.console}#models", is_refused=True) as page:
        await page.locator("#model-form [name=source]").fill(name)
        await page.get_by_role("radio", name="Q8_0").wait_for()
        await page.get_by_role("button", name="Add", exact=True).click()
        await page.locator("#model-result").get_by_role("link", name=name).click()
        await page.locator("#model-actions").get_by_role("button", name="Load").click()
        await page.locator("#model-state .state-loaded").wait_for()
        await check(page)
        page.once("dialog", lambda dialog: dialog.accept())
        await page.locator("#model-actions").get_by_role("button", name="Remove").click()
        assert re.search(r"freed \d+ kB", await page.locator("#model-result p:has-text('Removed')").inner_text())


def test_errors_and_explanations_have_no_cluster_words_and_suggest_no_hidden_model(served):
    for response in (served.complete("smollm2-135"), served.http.get("/models/smollm2-135")):
        message = response.json()["error"]["message"]
        assert CLUSTER_WORDS.findall(message) == []
        assert "did you mean" not in message
    assert "chat-4" in served.complete("chat4").json()["error"]["message"]
    _, reason, _ = served.roost("schedule", "chat-4").splitlines()
    assert CLUSTER_WORDS.findall(reason) == []


async def test_the_overview_shows_what_holds_the_memory(tmp_path):
    (models := tmp_path / "models").mkdir()
    for number, name in enumerate(("chat", "coder", "translator", "summarizer")):
        write_tiny_gguf(models / f"{name}.gguf", seed=number, blocks=10 * (number + 1))
    with serving(tmp_path, models, "--memory=150MB") as served:
        for name in ("chat", "coder", "chat"):
            served.complete(name).raise_for_status()
        async with open_page(served.server.printed(r"http://\S+/console/")[0]) as page:
            for name in ("chat", "coder"):
                await page.locator("#overview-memory").get_by_text(name).wait_for()
