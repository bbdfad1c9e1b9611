"""How soon each page of the console is usable on a large, busy cluster.

`bench_console_pages.py [--models 1000] [--keys 10000] [--requests 1000]`. Needs Chromium and Playwright. One `roost serve` streams the
requests from a stand-in model server, at 1 token per second each. A page is usable once a new browser tab shows its data.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from bench_managing import SECRET, seed
from playwright.async_api import Browser, async_playwright

from roost.service.process.lifecycle import raise_open_file_limit

sys.path.extend(str(Path(__file__).parents[2] / folder) for folder in ("bench/support", "tests/support"))
from subprocesses import await_listening, started
from unique_ports import free_gateway_port, free_port

PAGES = {
    "cluster": "#model option",
    "running": "#running-table tbody tr:nth-child(200)",
    "models": "#model-table tbody tr:nth-child(100)",
    "model/m": "#model-state dd",
    "workers": "#worker-list .bar",
    "keys": "#key-table tbody tr:nth-child(200)",
    "usage": "#usage-table tbody tr",
    "history": "#past-table tbody tr",
    "account": "#own-usage dd",
}
TOKEN = b'data: {"choices": [{"index": 0, "text": "a"}]}\n\n'


async def stand_in(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError, EOFError, asyncio.CancelledError):
        if (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET"):
            writer.write(b'HTTP/1.1 200 OK\r\nContent-Length: 23\r\nConnection: close\r\n\r\n{"data": [{"id": "m"}]}')
        else:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n")
            while True:
                writer.write(TOKEN)
                await writer.drain()
                await asyncio.sleep(1)
    writer.close()


async def begin_stream(port: int) -> asyncio.StreamWriter:
    body = json.dumps({"model": "m", "prompt": "x", "stream": True})
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    head = f"POST /v1/completions HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {SECRET}\r\nContent-Length: {len(body)}"
    writer.write(f"{head}\r\n\r\n{body}".encode())
    if b" 200 " not in (status := await reader.readline()):
        raise RuntimeError(status + await reader.read(1000))
    return writer


async def time_page(browser: Browser, console: str, name: str) -> tuple[float, str]:
    page = await browser.new_page(extra_http_headers={"Authorization": f"Bearer {SECRET}"} if name == "account" else {})
    began_at = time.monotonic()
    await page.goto(f"{console}#{name}")
    await page.locator(PAGES[name]).first.wait_for(state="attached")
    took_s, captions = time.monotonic() - began_at, await page.locator("caption:visible").all_inner_texts()
    await page.close()
    return took_s, " ".join(captions)


async def measure(options: argparse.Namespace, folder: Path) -> None:
    await seed(folder / "roost.db", options.models, options.keys)
    server, port, console = await asyncio.start_server(stand_in, "127.0.0.1", 0, backlog=2048), free_gateway_port(), free_port()
    source = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/v1#m"
    (folder / "models.toml").write_text(f'[models.m]\nsource = "{source}"\nlimits.parallel = 1024\n')
    flags = (f"--port={port}", f"--console-port={console}", "--coordinator-port=0", f"--state-dir={folder}", "--memory=8GB")
    variables = (f"ROOST_MODELS_DIR={folder}/models", "ROOST_GATEWAY_MAX_REQUESTS=2000")
    with started(folder, port, *variables, sys.executable, "-m", "roost.cli", "serve", str(folder / "models.toml"), *flags, program="env"):
        await asyncio.to_thread(await_listening, console)
        await asyncio.sleep(3)  # for the gateway to get the keys
        streams = [await begin_stream(port) for _ in range(options.requests + 20)]
        for stream in streams[:20]:  # these make the history
            stream.close()
        async with async_playwright() as playwright:
            path = next(filter(None, map(shutil.which, ("chromium-headless-shell", "chromium", "google-chrome"))))
            browser = await playwright.chromium.launch(executable_path=path, args=["--no-sandbox"])
            await time_page(browser, f"http://127.0.0.1:{console}/console/", "history")
            for name in PAGES:
                runs = [await time_page(browser, f"http://127.0.0.1:{console}/console/", name) for _ in range(options.rounds)]
                times = [took_s for took_s, _ in runs]
                print(f"{name:8} median {statistics.median(times):.2f} s, longest {max(times):.2f} s  {runs[-1][1]}")
        for stream in streams:
            stream.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", type=int, default=1000)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--requests", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    raise_open_file_limit()
    with tempfile.TemporaryDirectory() as root:
        asyncio.run(measure(parser.parse_args(), Path(root)))
