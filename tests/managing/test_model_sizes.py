"""`roost models`, `roost models show` and `roost top` agree on a loaded model's size. The GPU and vLLM are stand-ins."""

import sys
from pathlib import Path

import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from managed_cluster import managed_cluster
from stand_in_gpus import MB, StandInGpus
from vllm_stand_in import StandInVllm

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [pytest.mark.slow, needs_xllamacpp]


def size_in(table, model):
    """Return the number and unit in a model's row."""
    [words] = [line.split() for line in table.splitlines() if line.split()[:1] == [model]]
    unit = next(at for at, word in enumerate(words) if word in ("kB", "MB", "GB"))
    return words[unit - 1 : unit + 1]


@pytest.mark.sweep(0)
def test_every_command_gives_the_same_size_once_a_server_has_been_measured(tmp_path, monkeypatch):
    vllm = StandInVllm(tmp_path / "vllm")
    builtin = builtin_catalogue()
    weights = ModelStore(builtin, Path("~/.cache/roost/models").expanduser()).prepare(builtin.get("smollm2-135m-instruct"), print)
    source = f'source = "path:{weights}"'
    gguf = f'[models.file]\n{source}\n[models.preset]\n{source}\npreset = "llama.cpp"\noptions.program = "{sys.executable}"\n'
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
            assert ("file alone" in cluster.roost("models", "show", model)) is (model == "file")
        assert size_in(listed, "preset") == size_in(listed, "file")

        [before] = cluster.admin("fits", "file")
        cluster.roost("unload", "file")
        cluster.roost("load", "file")  # with the sizes that llama.cpp has reported
        [after] = cluster.admin("fits", "file")
        assert after.devices[-1].weights_bytes == pytest.approx(before.devices[-1].weights_bytes, rel=0.1)
        assert "name:" not in cluster.roost("models", "set", "file", "colour=red", code=2)
