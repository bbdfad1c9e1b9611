"""Makes a model's file ready while the cluster starts: what takes long the first time is seen, and no request waits for it unseen."""

from __future__ import annotations

import asyncio
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from roost.service.process.startup import python_module


@asynccontextmanager
async def preparing(model: str, models: str) -> AsyncIterator[AsyncIterator[str]]:
    """Begins it, as `roost prepare` does with the workers' settings, and gives what is said of it, a line each, to its end.

    `models` is the catalogue's path, or "" for the one that ships. What goes wrong is told to whoever asks for the model. The block ends
    when the making does, or ends it by an exception.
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
