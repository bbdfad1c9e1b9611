"""A service whose clients have taken all file descriptors before its first poll of the configuration."""

import subprocess
import sys

from hang_timeout import HANG_TIMEOUT_S

FIRST_POLL = """
import asyncio, resource
from roost.infra.process import lifecycle
async def main():
    reloaded = asyncio.Event()
    async def reload():
        reloaded.set()
    lifecycle.RELOAD_POLL_S = 0.01
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
    async with lifecycle.reloading(asyncio.Event(), reload, lambda: asyncio.to_thread(bool, 1)):
        await reloaded.wait()
asyncio.run(main())
"""


def test_the_first_poll_opens_no_file():
    done = subprocess.run([sys.executable, "-c", FIRST_POLL], capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr
