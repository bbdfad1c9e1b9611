"""An operator's tasks in the console, in a real Chromium."""

import asyncio
import json

import pytest
from browsers import IN_BROWSER, MARKUP, complaints, keep, open_page
from engine_subjects import needs_xllamacpp
from foreground import eventually
from managed_cluster import SIMULATED, managed_cluster
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, needs_xllamacpp, *IN_BROWSER]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with managed_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        (cluster.folder / "w").mkdir()
        write_tiny_gguf(cluster.folder / "w/tiny.gguf")
        cluster.start_worker("w")
        cluster.gateway = cluster.start_gateway("--require-keys")
        cluster.await_subscribers(2)
        cluster.operator = cluster.admin("put", "key", "root", {"role": "operator"}).secret
        cluster.signed_in = {"extra_http_headers": {"Authorization": f"Bearer {cluster.operator}"}}
        yield cluster


async def fill(page, form, button, **values):
    for name, value in values.items():
        await page.locator(f"#{form} [name={name}]").fill(value)
    await page.locator(f"#{form}").get_by_role("button", name=button).click()


async def press(page, label, subject):
    await page.get_by_role("button", name=f"{label} {subject}", exact=True).click()


async def test_a_model_is_added_loaded_pinned_read_changed_and_removed(cluster, tmp_path):
    name = f"a/{MARKUP}"
    async with open_page(cluster.gateway.console, cluster.signed_in, is_refused=True) as page:
        page.on("dialog", lambda dialog: dialog.accept() if dialog.type == "confirm" else pytest.fail("a script ran"))
        await page.get_by_role("link", name="Models").click()
        await page.locator("#model-form summary").click()
        await fill(page, "model-form", "Add", source="path:tiny.gguf", name=name, more='{"limits": {"parallel": 0}}')
        await page.locator("#model-form label:has([name=more]) .field-error").get_by_text("limits.parallel").wait_for()
        await fill(page, "model-form", "Add", more="")
        await page.locator("#model-result").get_by_text("Can serve it: w.").wait_for()
        row = page.locator("#model-table tr").filter(has=page.get_by_role("rowheader", name=name, exact=True))
        for label in ("Load", "Pin"):
            await press(page, label, name)
        await row.get_by_text("w (pinned)").wait_for()
        assert await complaints(page) == []
        await press(page, "Unpin", name)
        await row.get_by_role("link").click()
        await page.locator("#model-logs pre").wait_for()

        await page.locator("#settings-form [name=aliases]").fill("lost")
        await asyncio.to_thread(cluster.roost, "models", "set", name, "idle_unload_s=500")
        await page.get_by_role("button", name="Save").click()
        await page.locator("#settings-form-result.bad").wait_for()
        assert (await asyncio.to_thread(cluster.admin, "get", "model", name)).settings["idle_unload_s"] == 500
        await page.get_by_role("button", name="Discard edits").click()
        await page.locator("[name=idle_unload_s][value='500s']").wait_for()
        await page.locator("#settings-form summary").click()
        await fill(page, "settings-form", "Save", source="", more=json.dumps(SIMULATED))
        await page.locator("#model-state").get_by_text("published").wait_for()
        assert (await asyncio.to_thread(cluster.admin, "get", "model", name)).settings == SIMULATED | {"idle_unload_s": 500}
        await fill(page, "settings-form", "Save", workers="nope")
        await page.get_by_role("button", name="Save anyway").wait_for()
        assert "workers" not in (await asyncio.to_thread(cluster.admin, "get", "model", name)).settings
        await page.get_by_role("button", name="Save anyway").click()
        await page.locator("[name=workers][value=nope]").wait_for()
        await asyncio.to_thread(eventually, lambda: "workers" in cluster.admin("get", "model", name).settings)
        revision = (await asyncio.to_thread(cluster.admin, "get", "model", name)).revision
        await page.locator(f"#model-actions [data-revision='{revision}']").wait_for()  # an older button's removal would be refused
        await press(page, "Remove", name)
        await page.locator("#model-table").wait_for()
        await row.wait_for(state="detached")
        assert await page.locator("img").count() == 0


async def test_the_models_page_shows_where_each_model_is_defined_and_loaded(cluster, tmp_path):
    for words in (
        ("models", "add", "chat", "--cluster", "--source", cluster.folder / "w/tiny.gguf"),
        ("models", "add", "any", "--cluster", "--member", "chat", "--member", "smollm2-135m-instruct"),
        ("load", "chat", "--pin"),
    ):
        await asyncio.to_thread(cluster.roost, *words)
    async with open_page(f"{cluster.gateway.console}#models", cluster.signed_in) as page:
        await page.locator("#model-table tr").filter(has_text="uploaded tiny.gguf").get_by_text("w (pinned)").wait_for()
        await keep(page, "console-models", tmp_path)
        await page.get_by_role("searchbox", name="Filter models").fill("ANY")
        await page.get_by_role("rowheader", name="chat", exact=True).wait_for(state="detached")
        assert await page.locator("#model-table tbody th").all_inner_texts() == ["any"]


async def test_a_key_is_created_used_and_revoked(cluster):
    await asyncio.to_thread(cluster.admin, "put", "model", "m", SIMULATED)
    async with open_page(
        f"{cluster.gateway.console}#keys", cluster.signed_in | {"viewport": {"width": 390, "height": 800}}, is_refused=True
    ) as page:
        page.on("dialog", lambda dialog: dialog.accept())
        await fill(page, "tenant-form", "Add", name="shop", weight="2")
        await page.locator("#tenant-table").get_by_text("weight 2").wait_for()
        await fill(page, "key-form", "Create", name=MARKUP, tenant="shop", models="m", expires="2999-01-01", tokens_per_day="1,000")
        key = await page.locator("#secret").inner_text()
        assert [cluster.gateway.chat(model, key).status_code for model in ("m", "opt-1.3b")] == [200, 403]
        await page.get_by_role("rowheader", name=MARKUP).wait_for()
        await page.locator("#key-table").get_by_text("of 1,000 today").wait_for()
        assert await complaints(page) == []
        assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        await press(page, "Revoke", MARKUP)
        await page.get_by_role("rowheader", name=MARKUP).wait_for(state="detached")
        assert cluster.gateway.chat("m", key).status_code == 401
        assert await page.locator("img").count() == 0


async def test_a_keys_holder_signs_in_and_sees_the_quota(cluster):
    key = (await asyncio.to_thread(cluster.admin, "put", "key", "holder", {"tokens_per_month": 500})).secret
    async with open_page(cluster.gateway.console, is_refused=True) as page:
        await page.locator("#token").fill(key)
        await page.get_by_role("button", name="Sign in").click()
        await page.locator("#own-quota").get_by_text("0 of 500 this month").wait_for()
        assert await page.locator("#pages a:visible").all_inner_texts() == ["Cluster", "My key", "Running", "Usage", "History"]
        assert "holder" in await page.locator("#viewer").inner_text()
        await page.get_by_role("button", name="Sign out").click()
        await page.locator("#token").wait_for()
        assert await page.evaluate("sessionStorage.length") == 0


async def test_a_script_error_is_not_blamed_on_the_server(cluster):
    async with open_page(f"{cluster.gateway.console}#workers", cluster.signed_in, is_refused=True) as page:
        await page.evaluate("console.error = () => {}")
        await page.route("**/admin/workers*", lambda route: route.fulfill(json={"workers": [{"name": "w"}]}))
        await page.locator("#workers-problem").get_by_text("TypeError").wait_for()
        await page.route("**/admin/keys*", lambda route: route.abort())
        await page.get_by_role("link", name="Keys").click()
        await page.locator("#keys-problem").get_by_text("not responding").wait_for()


async def test_a_late_result_takes_the_focus_only_if_the_user_has_not_moved_on(cluster):
    async with open_page(f"{cluster.gateway.console}#workers", cluster.signed_in) as page:
        calls = asyncio.Queue()
        await page.route("**/admin/drain", calls.put)
        for label, result, focused in (("Drain", "takes no new", "worker-filter"), ("Resume", "takes requests", "worker-result")):
            await press(page, label, "w")
            call = await calls.get()
            if focused == "worker-filter":
                await page.locator("#worker-filter").focus()
            await call.continue_()
            await page.locator("#worker-result").get_by_text(result).wait_for()
            assert await page.evaluate("document.activeElement.id") == focused


async def test_usage_and_history_show_who_used_what(cluster, tmp_path):
    def use():
        for name in ("coder", "writer"):
            cluster.admin("put", "model", name, SIMULATED)
        for number, name in enumerate(("ci", "shop", MARKUP[:40] + "<b>")):
            key = cluster.admin("put", "key", name, {}).secret
            for model in ("coder", "writer")[: number + 1]:
                assert cluster.gateway.chat(model, key, max_tokens=40 - 9 * number).status_code == 200
        cluster.roost("unload", "writer")

    await asyncio.to_thread(use)
    async with open_page(f"{cluster.gateway.console}#usage", cluster.signed_in) as page:
        await page.get_by_role("rowheader", name="<b>").wait_for()
        assert await page.locator("#usage-chart i").count() >= 3
        assert await complaints(page) == []
        await page.screenshot(path=tmp_path / "usage.png", full_page=True)
        async with page.expect_download() as download:
            await page.get_by_role("button", name="Download CSV").click()
        assert ",ci,,coder,1," in (await (await download.value).path()).read_text()

        await page.get_by_role("link", name="History").click()
        await page.locator("#event-table").get_by_text("by command").first.wait_for()
        await page.locator("#timeline").get_by_text("w · writer").wait_for()
        await page.screenshot(path=tmp_path / "history.png", full_page=True)
        await fill(page, "past-form", "Show", key="shop", model="writer")
        await page.locator("#past-table tbody tr").nth(1).wait_for(state="detached")
        assert "31" in await page.locator("#past-table tbody").inner_text()
        assert await complaints(page) == []
        assert await page.locator("main img, main td b, main th b").count() == 0
