"""Loading a model in a child process. The child is a stand-in that fails in a chosen order."""

import asyncio
import sys
from unittest.mock import Mock

import pytest

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import ModelSpec
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.process.child_process import ChildProcess
from roost.worker.engines.process.model_process import ModelProcess

REPLIES_BEFORE_IT_LOGS = """
import sys, time
from roost.worker.engines.process.child_pipe import Pipe
pipe = Pipe()
pipe.receive()
pipe.send({"is": "load_failed", "why": "the server did not start"})
for character in "error: the chat template does not parse\\nexiting due to an error":
    time.sleep(0.002)
    print(character, end="", file=sys.stderr, flush=True)
sys.exit(1)
"""


class Launcher:
    has_unloaded = False

    async def start(self, *_):
        return await ChildProcess.spawn([sys.executable, "-c", REPLIES_BEFORE_IT_LOGS], Mock(), Mock(), environment={})


async def test_a_load_error_has_the_cause_that_the_child_logs_in_pieces_after_its_reply():
    spec = ModelSpec("m", "llama-server", "path:m.gguf", 1)
    process = ModelProcess(spec, Mock(), Launcher(), stall_timeout_s=60.0, logs=ModelLogs())
    with pytest.raises(ModelLoadFailed, match="chat template"):
        await process.open({"path": "m.gguf"}, asyncio.Future())
