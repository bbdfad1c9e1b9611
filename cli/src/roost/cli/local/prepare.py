"""Download or build a model's file while the cluster starts, so that the user sees progress instead of a stalled first request."""

from __future__ import annotations

import asyncio
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from roost.service.process.startup import python_module


@asynccontextmanager
async def preparing(model: str, models: str) -> AsyncIterator[AsyncIterator[str]]:
    """Run `roost prepare` in a subprocess and yield an iterator over its output lines.

    `models` is the catalogue path, or "" for the built-in one. Errors are ignored here; a request for the model reports them. Leaving the
    block waits for the subprocess, or terminates it on an exception.
    """
    process = await asyncio.create_subprocess_exec(
        *python_module("roost.worker", "prepare", model, *(("--models", models) if models else ())),
        stdin=DEVNULL,
        stdout=PIPE,
        stderr=DEVNULL,
    )
    try:
        yield _lines(process)
    except BaseException:
        process.terminate()
        raise
    finally:
        await process.wait()


async def _lines(process: asyncio.subprocess.Process) -> AsyncIterator[str]:
    if process.stdout is not None:
        async for line in process.stdout:
            yield line.decode(errors="replace").rstrip()
