"""A changed model's replicas restart one at a time, and a change that fails takes none of them down. The server is real llama.cpp."""

import shlex
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from managed_cluster import SIMULATED, managed_cluster
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, needs_xllamacpp]
WORKERS = ("w1", "w2")


@contextmanager
def traffic(gateway):
    """Yield the count of each status, which grows while 3 clients keep asking."""

    def ask():
        while not is_over.wait(0.05):
            statuses[gateway.chat("mine").status_code] += 1

    statuses, is_over = Counter(), threading.Event()
    with ThreadPoolExecutor(3) as pool:
        clients = [pool.submit(ask) for _ in range(3)]
        try:
            yield statuses
        finally:
            is_over.set()
    for client in clients:
        client.result()


def test_a_broken_change_fails_no_request_and_a_good_one_reaches_the_replicas_in_turn(tmp_path):
    def events(kind, reason=""):
        history = cluster.roost_json("models", "history", "mine")["events"]
        return sorted((each["at"], each["worker"]) for each in history if each["event"] == kind and reason in ("", each["reason"]))

    def restart_of(name):
        """Return when a worker stopped the model for the last change and when it had it again, or None."""
        stopped = max((at for at, worker in events("unloaded", "changed") if worker == name and at > changed_at), default=None)
        loads = [at for at, worker in events("loaded") if worker == name and stopped is not None and at > stopped]
        return (stopped, loads[0]) if loads else None

    with managed_cluster(tmp_path) as cluster:
        for name in WORKERS:
            cluster.start_worker(name)
        gateway = cluster.start_gateway()
        cluster.await_subscribers(3)
        cluster.roost("models", "add", "mine", "--cluster", "--source", write_tiny_gguf(tmp_path / "mine.gguf"))
        cluster.roost("models", "set", "mine", "limits.parallel=2", "min_copies=2")
        for name in WORKERS:
            cluster.roost("load", "mine", "--worker", name)

        with traffic(gateway) as statuses:
            cluster.roost("models", "set", "mine", 'options.chat_template="{{ broken"', code=1)
            assert "options" not in cluster.admin("get", "model", "mine").settings  # it is undone in the database
            eventually(lambda: [each.stage for each in cluster.admin("get", "model", "mine").changes] == ["failed"])
            [failure] = [each for each in cluster.admin("get", "model", "mine").changes if each.error]
            assert ("template" in failure.error, failure.previous) == (True, ("options.chat_template was unset",))
            assert failure.previous[0] in cluster.roost("models", "show", "mine")
            cluster.roost("models", "set", "mine", 'options.chat_template="{{ broken"', code=1)
            eventually(lambda: len(events("load_failed")) == 2)

            changed_at = time.time()
            cluster.roost("models", "set", "mine", "source=" + str(write_tiny_gguf(tmp_path / "new.gguf")))
            eventually(lambda: not cluster.admin("get", "model", "mine").changes)
            served = statuses.total()
            eventually(lambda: statuses.total() > served)
        assert statuses.keys() == {200}
        eventually(lambda: all(restart_of(name) for name in WORKERS))
        (_, first_loaded), (second_stopped, _) = sorted(map(restart_of, WORKERS))
        assert first_loaded <= second_stopped


def test_the_settings_before_a_failed_change_outlast_a_restart(tmp_path):
    (tmp_path / "files").mkdir()
    write_tiny_gguf(tmp_path / "files/mine.gguf")
    working = {"options": {"chat_template": "{% for m in messages %}tuned {{ m.content }}{% endfor %}"}}
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w1", f"--models={tmp_path / 'files'}")
        cluster.await_subscribers(1)
        cluster.roost("load", "mine")
        cluster.roost("models", "set", "mine", 'options.chat_template="{{ broken"', code=1)
        assert cluster.admin("get", "model", "mine").settings == {}
        cluster.roost("models", "set", "mine", f"options.chat_template={working['options']['chat_template']}")
        revision = cluster.admin("get", "model", "mine").revision
        cluster.admin("put", "model", "mine", {"options": {"chat_template": "{{ broken"}}, revision=revision)  # nobody follows this one
        eventually(lambda: cluster.processes.log("coordinator").count("model_change_undone") == 2)
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w1", f"--models={tmp_path / 'files'}")
        cluster.await_subscribers(1)
        assert cluster.admin("get", "model", "mine").settings == working
        cluster.roost("load", "mine")


def test_untried_changes_keep_the_settings_that_they_replace(tmp_path):
    def former():
        return [each["settings"] for each in cluster.roost_json("models", "show", "mine")["details"].get("former_settings", ())]

    (tmp_path / "files").mkdir()
    write_tiny_gguf(tmp_path / "files/mine.gguf")
    working = "{% for m in messages %}" + 'it\'s "tuned"\n' * 100 + "{{ m.content }}{% endfor %}"
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w1", f"--models={tmp_path / 'files'}")
        cluster.await_subscribers(1)
        for template in (working, '"{{ broken"', ""):
            assert "untried" in cluster.roost("models", "set", "mine", f"options.chat_template={template}")
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w1", f"--models={tmp_path / 'files'}")
        cluster.await_subscribers(1)
        assert former() == [{"options.chat_template": each} for each in ("{{ broken", working, None)]
        undo = [line for line in cluster.roost("models", "show", "mine").splitlines() if line.startswith("  roost ")]
        cluster.roost(*shlex.split(undo[1])[1:])
        assert cluster.admin("get", "model", "mine").settings == {"options": {"chat_template": working}}

        cluster.admin("put", "model", "added", SIMULATED)
        cluster.roost("models", "set", "added", "min_copies=0")
        cluster.roost("models", "remove", "added", "--cluster")
        cluster.admin("put", "model", "added", SIMULATED)
        assert "former_settings" not in cluster.admin("get", "model", "added").details
