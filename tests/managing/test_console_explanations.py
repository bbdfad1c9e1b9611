"""The console's details of a request say why it missed the prompt cache. Real Chromium, `roost serve` and llama.cpp."""

import pytest
from browsers import IN_BROWSER, open_page
from engine_subjects import needs_xllamacpp
from foreground import eventually
from serve_process import serving
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, needs_xllamacpp, *IN_BROWSER]


@pytest.mark.sweep(0)
async def test_a_requests_details_name_the_message_that_changed(tmp_path):
    with serving(tmp_path, write_tiny_gguf(tmp_path / "m.gguf", trained=8192, only_words=True)) as served:
        for request_id, date in (("before", "da"), ("changed", "de")):
            messages = [{"role": "user", "content": content} for content in ("ba", f"{date} {'ca fo ' * 800}")]
            body = {"model": "m", "messages": messages, "max_tokens": 1}
            served.http.post("/chat/completions", json=body, headers={"x-request-id": request_id}).raise_for_status()
        eventually(lambda: "message 2" in served.roost("explain", "changed"))
        async with open_page(served.server.printed(r"http://\S+/console/")[0]) as page:
            await page.get_by_role("button", name="changed", exact=True).first.click()
            await page.locator("#explanation").get_by_text("message 2").wait_for()
