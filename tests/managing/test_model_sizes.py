"""`roost models`, `roost models show` and `roost top` agree on a loaded model's size. The GPU and vLLM are stand-ins."""

import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from managed_cluster import managed_cluster
from stand_in_gpus import MB, StandInGpus
from tiny_gguf import write_tiny_gguf
from vllm_stand_in import StandInVllm

pytestmark = [pytest.mark.slow, needs_xllamacpp]


def size_in(table, model):
    """Return the number and unit in a model's row."""
    [words] = [line.split() for line in table.splitlines() if line.split()[:1] == [model]]
    unit = next(at for at, word in enumerate(words) if word in ("kB", "MB", "GB"))
    return words[unit - 1 : unit + 1]


def test_every_command_gives_the_same_size_once_a_server_has_been_measured(tmp_path, monkeypatch):
    vllm = StandInVllm(tmp_path / "vllm")
    gguf = f'[models.file]\nsource = "path:{write_tiny_gguf(tmp_path / "file.gguf")}"\n'
    (tmp_path / "models.toml").write_text(gguf + vllm.entry("server", size="2GB"))
    with managed_cluster(tmp_path) as cluster:
        StandInGpus(tmp_path / "gpus", [24_000 * MB]).install(monkeypatch)
        cluster.start_worker("gpu", f"--models={tmp_path / 'models.toml'}")
        cluster.await_subscribers(1)

        def shown_bytes(model):
            [fit] = cluster.admin("fits", model)
            return fit.devices[0].weights_bytes + fit.devices[0].kv_cache_bytes + fit.devices[0].buffers_bytes

        def counted_bytes():
            [worker] = cluster.roost_json("state")["workers"]
            return worker["pools"][1]["used_bytes"]

        planned_bytes = shown_bytes("server")
        cluster.roost("generate", "server", "vram=1500", "--max-tokens", "1")  # it takes that much more than its share
        eventually(lambda: counted_bytes() > planned_bytes + 500 * MB)
        cluster.roost("load", "file")
        eventually(lambda: shown_bytes("server") + shown_bytes("file") == counted_bytes())
        listed, top = cluster.roost("models"), cluster.roost("top", "--once", "--models")
        for model in ("file", "server"):
            assert size_in(listed, model) == size_in(top, model)
            assert "roost models" in cluster.roost("models", "show", model)
        assert "name:" not in cluster.roost("models", "set", "file", "colour=red", code=2)
