"""Untrusted text that the CLI prints must not control the terminal."""

import asyncio
import io
import os
import subprocess
import sys

import pytest
from client_peers import Roost, StandInCluster, WorkerScript
from hang_timeout import HANG_TIMEOUT_S
from rich.text import Text

from roost.cli.output.tables import console_for, table

TITLE = "\x1b]0;owned\x07\x9b31m"  # sets the window's title, and the colour of what follows


async def test_control_sequences_in_model_output_are_neutralized(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1", WorkerScript(tokens=("Hello", TITLE, " world")))
    ours, theirs = os.openpty()
    try:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "roost.cli", "generate", "llama-7b", "Hi", "--coordinator", cluster.scheduler.address),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=theirs,
            stderr=asyncio.subprocess.PIPE,
        )
        _, stderr = await asyncio.wait_for(process.communicate(), 300)
        shown = os.read(ours, 65536).decode()
    finally:
        os.close(ours)
        os.close(theirs)
    assert process.returncode == 0, stderr
    assert "Hello\ufffd]0;owned\ufffd\ufffd31m world" in shown
    assert not {"\x1b", "\x07", "\x9b"} & set(shown)


@pytest.mark.parametrize("text", ["[/INST]", "[bold]x[/bold]", ":smile:", "[link=https://example.org]x"])
async def test_explain_prints_request_ids_as_text(cluster: StandInCluster, roost: Roost, text: str) -> None:
    await cluster.add_worker("worker-1")
    there = ("--coordinator", cluster.scheduler.address)
    await roost("generate", text, "Hi", "--request-id", text, *there)
    for done in (await roost("explain", *there), await roost("explain", text, *there)):
        assert (done.code, text in done.out) == (0, True), done


NEVER_TOLD = """
import asyncio, runpy
from roost.client.admin import AdminClient
AdminClient.is_one_machine = lambda _: asyncio.Event().wait()
runpy.run_module("roost.cli", run_name="__main__")
"""


async def test_generate_does_not_wait_to_learn_whether_this_is_one_machine(cluster: StandInCluster) -> None:
    await cluster.add_worker("worker-1")
    command = [sys.executable, "-c", NEVER_TOLD, "generate", "llama-7b", "Hi", "--coordinator", cluster.scheduler.address]
    printed = await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=HANG_TIMEOUT_S)
    assert printed.strip() == "Hello, world"


def test_no_table_prints_escapes_or_reorders_text() -> None:
    shown, cells = io.StringIO(), table("PLAIN", "STYLED")
    cells.add_row(f"{TITLE}\u202eabc", Text(f"{TITLE}\u2067abc"))
    console_for(shown).print(cells)
    assert shown.getvalue().count("owned") == 2
    assert not {"\x1b", "\x07", "\x9b", "\u202e", "\u2067"} & set(shown.getvalue())
