"""The guard against edits that leave a model with no worker, where one worker owns its server and another is a standby."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from roost.cluster.config_entries import MODEL, ConfigEntry
from roost.cluster.errors import ChangeRefused
from roost.cluster.lineage import Lineage
from roost.coordinator.admin.served_edits import check_keeps_a_worker
from roost.coordinator.admin.subscribers import ConfigSubscriber
from roost.v1.admin_pb2 import Subscriber, WorkerAnswer

ACCEPTS = WorkerAnswer()
DROPS = WorkerAnswer(text="the name is taken")
KEEPS = WorkerAnswer(text="too large", keeps_server=True)
SILENT = WorkerAnswer(problem="it did not answer")


@pytest.mark.parametrize(
    ("answers", "is_refused"),
    [
        ({"owner": ACCEPTS, "standby": DROPS}, False),
        ({"owner": DROPS, "standby": ACCEPTS}, False),
        ({"owner": KEEPS, "standby": ACCEPTS}, True),
        ({"owner": DROPS, "standby": DROPS}, True),
        ({"cut off": SILENT, "owner": DROPS}, True),
        ({"cut off": SILENT, "owner": ACCEPTS}, False),
        ({"cut off": SILENT}, False),
        ({"standby": ACCEPTS}, False),
        ({"standby": DROPS}, True),
        ({"owner": KEEPS, "standby": ACCEPTS, "owner of another server": ACCEPTS}, False),
    ],
)
async def test_a_standby_counts_unless_the_owner_would_keep_the_server(answers, is_refused):
    async def ask(worker, _query, _timeout_s):
        return answers[worker.hello.name]

    workers = [ConfigSubscriber(Subscriber(name=name), Lineage(), standby={"m": "owned"} if name == "standby" else {}) for name in answers]
    subscribers = SimpleNamespace(connected=lambda _: workers, ask=ask, is_one_machine=False)
    with pytest.raises(ChangeRefused) if is_refused else nullcontext():
        await check_keeps_a_worker(subscribers, ConfigEntry(MODEL, "m"))
