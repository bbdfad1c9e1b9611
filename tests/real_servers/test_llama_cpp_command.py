"""The `command` engine with llama.cpp's own server."""

import pytest
from example_cluster import ONE_AT_A_TIME, WORKER, example, example_cluster, needs, ok
from installed_servers import descendants, eventually, is_alive
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, ONE_AT_A_TIME, needs("llama-server")]


@pytest.fixture
def roost(tmp_path):
    source = f"path:{write_tiny_gguf(tmp_path / 'tiny.gguf')}"
    with example_cluster(tmp_path, example("llama-cpp", {"hf:HuggingFaceTB/SmolLM2-135M-Instruct": source})) as roost:
        assert ok(roost.chat("smollm2"))["usage"]["completion_tokens"] == 4
        yield roost


def servers(roost):
    return [process for process in descendants(roost.worker_pid) if process.name() == "llama-server"]


def test_no_server_survives_kill_9_of_the_worker(roost):
    assert len(servers(roost)) == 1
    processes = descendants(roost.worker_pid)
    roost.cluster.kill(WORKER)
    eventually(lambda: not any(map(is_alive, processes)))
    roost.start_worker()
    assert roost.loaded() == set()
    ok(roost.chat("smollm2"))


@pytest.mark.e2e
def test_a_killed_server_leaves_the_report_and_is_started_again(roost):
    [first] = servers(roost)
    first.kill()
    roost.await_loaded()
    eventually(lambda: roost.chat("smollm2").is_success)
    [second] = servers(roost)
    assert second.pid != first.pid


def test_a_stream_without_usage_is_counted(roost):
    roost.assert_stream_is_counted("smollm2")
