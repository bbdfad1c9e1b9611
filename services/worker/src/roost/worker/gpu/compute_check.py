"""Check that the built-in llama.cpp computes on the GPUs as it does on the CPU. A build can list a GPU that it has no code for."""

import asyncio
import json
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from roost.cluster.model_spec import GpuSetup
from roost.worker.engines.process.child_process import ChildProcess
from roost.worker.engines.process.frames import Message, get_str
from roost.worker.engines.process.sandbox import filter_environment, sandboxed_command
from roost.worker.gpu.check_model import write_check_model
from roost.worker.gpu.devices import WITHOUT_GPUS, setup_on
from roost.worker.gpu.discovery import FoundGpus
from roost.worker.gpu.ggml import CHILD

PROMPT: Final = "A prompt of this length takes the kernels for batches, and each new token takes those for a single one."
TOKENS: Final = 12
MAX_GAP: Final = 1.0  # in log probability; a GPU rounds differently, so it may choose another token where two are close
TIMEOUT_S: Final = 900.0  # a driver may first compile the build's code for its GPU


class GpuMiscomputes(Exception):
    """llama.cpp fails on the GPU, or generates other tokens there than on the CPU."""


class CpuCannotCompare(GpuMiscomputes):
    """llama.cpp fails on the CPU, so the GPU's tokens may be right."""


async def check_build(found: FoundGpus, environment: Mapping[str, str]) -> None:
    """Generate with a small random model on all the GPUs that a worker would use, and compare. Raises GpuMiscomputes."""
    setup = GpuSetup()
    if (reader := found.reader) is not None:
        setup = setup_on(range(len(reader.cards)), setup, reader.cards, reader.variable)
    with tempfile.TemporaryDirectory(prefix="roost-check-") as folder:
        write_check_model(path := Path(folder, "check.gguf"))
        reply = await _try_in_child({"path": str(path), "prompt": PROMPT, "count": TOKENS}, setup, environment)
        if "tokens" not in reply:
            raise GpuMiscomputes(f"llama.cpp sees the GPU, but cannot compute on it: {reply.get('why')}")
        await compare_with_cpu(path, PROMPT, json.loads(get_str(reply, "tokens")), environment)


async def compare_with_cpu(path: Path, prompt: str, tokens: Sequence[int], environment: Mapping[str, str]) -> None:
    """Raise GpuMiscomputes unless the CPU would continue `prompt` with each of the GPU's `tokens`, or nearly so."""
    reply = await _try_in_child({"path": str(path), "prompt": prompt, "tokens": json.dumps(tokens)}, WITHOUT_GPUS, environment)
    if "gaps" not in reply:
        raise CpuCannotCompare(f"the GPU's tokens cannot be compared, since llama.cpp fails on the CPU: {reply.get('why')}")
    wrong = sum(gap is None or gap > MAX_GAP for gap in json.loads(get_str(reply, "gaps")))
    if wrong or not tokens:
        raise GpuMiscomputes(f"llama.cpp computes wrongly on the GPU: {wrong} of its {len(tokens)} tokens differ from the CPU's")


async def _try_in_child(command: Message, setup: GpuSetup, environment: Mapping[str, str]) -> Message:
    """Return the reply of a new process, or `why` it gave none."""
    replies: asyncio.Queue[Message] = asyncio.Queue()
    variables = {**filter_environment(environment), **dict(setup.environment), "GGML_NO_BACKTRACE": "1"}
    child = await ChildProcess.spawn(
        sandboxed_command(CHILD), replies.put_nowait, lambda why: replies.put_nowait({"why": why}), environment=variables
    )
    try:
        child.send({"do": "try", **command})
        return await asyncio.wait_for(replies.get(), TIMEOUT_S)
    except TimeoutError:
        return {"why": f"no result within {TIMEOUT_S:g} s"}
    finally:
        await child.kill()
