"""A name keeps its weights on one worker whose files go or whose source moves on. vLLM is a stand-in here."""

import json
import shutil

import gguf
import numpy as np
import pytest
from gpu_worker import preset, seen_by
from server_worker import OFFLINE, complete, worker_with
from stub_hub import COMMIT, stub_hub
from tiny_gguf import write_tiny_gguf
from vllm_stand_in import StandInVllm

from roost.cluster.errors import ModelLoadFailed
from roost.worker.model_files.tensor_digest import tensor_digest


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with stub_hub() as hub:
        for name in ("HF_ENDPOINT", "HF_HOME"):
            monkeypatch.setenv(name, hub.environment(tmp_path)[name])
        yield hub


def write_tensors(path, title, **values):
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_name(title)
    for name, value in values.items():
        writer.add_tensor(name, np.full((64, 64), value, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def test_only_the_tensors_count_and_not_metadata_or_shards(tmp_path):
    whole = tensor_digest([write_tensors(tmp_path / "whole", "one", a=1, b=2)])
    assert tensor_digest([write_tensors(tmp_path / "b", "another", b=2), write_tensors(tmp_path / "a", "", a=1)]) == whole
    assert tensor_digest([write_tensors(tmp_path / "swapped", "one", a=2, b=1)]) != whole


@pytest.mark.slow
@pytest.mark.parametrize("more", ["", "options.prefetch = false"])
async def test_a_server_that_downloads_for_itself_gets_the_commit_of_the_first_load(tmp_path, hub, more):
    hub.publish("org/repo", "config.json", b"{}")
    hub.publish("org/repo", "model.safetensors", b"old")
    entry = preset("a", tmp_path, "vllm", f'size = "50MB"\n{more}', source="hf:org/repo").replace(OFFLINE, "")
    for _ in range(2):
        async with worker_with(tmp_path, entry, state_dir=tmp_path / "state", vllm_spare=False) as running:
            arguments = (await seen_by(running, "a"))["argv"]
        hub.files["/org/repo/resolve/main/model.safetensors"] = b"new"
        shutil.rmtree(tmp_path / "hf", ignore_errors=True)
    assert arguments[arguments.index("--revision") + 1] == COMMIT


@pytest.mark.slow
async def test_a_hub_adapter_is_given_to_its_server_at_one_commit(tmp_path, hub):
    hub.publish("org/adapter", "adapter_config.json", b'{"r": 8}')
    hub.publish("org/adapter", "adapter_model.safetensors", b"old")
    entries = StandInVllm(tmp_path / "vllm").entry("a", size="50MB") + '[models.tuned]\nbase = "a"\nsource = "hf:org/adapter"\n'
    for _ in range(2):
        async with worker_with(tmp_path, entries, state_dir=tmp_path / "state", vllm_spare=False) as running:
            assert json.loads(await complete(running, "tuned"))["adapter"] == COMMIT
        assert (tmp_path / f"hf/hub/models--org--adapter/snapshots/{COMMIT}/adapter_model.safetensors").read_bytes() == b"old"
        hub.files["/org/adapter/resolve/main/adapter_model.safetensors"] = b"new"
        shutil.rmtree(tmp_path / "hf")


@pytest.mark.slow
async def test_a_url_whose_content_has_changed_is_refused_until_the_entry_states_the_new_checksum(tmp_path, hub):
    hub.files["/m.gguf"] = write_tiny_gguf(tmp_path / "old.gguf").read_bytes()
    entry, settings = (
        f'[models.a]\nsource = "{hub.address}/m.gguf"\nlimits.max_tokens = 2\n',
        {"state_dir": tmp_path / "state", "memory": "1GB"},
    )
    async with worker_with(tmp_path, entry, **settings) as running:
        await complete(running, "a")
    hub.files["/m.gguf"] = write_tiny_gguf(tmp_path / "new.gguf", seed=2).read_bytes()
    shutil.rmtree(tmp_path / "files")
    async with worker_with(tmp_path, entry, **settings) as running:
        with pytest.raises(ModelLoadFailed) as refusal:
            await complete(running, "a")
        stated = refusal.value.why.partition("add ")[2].partition(" to ")[0]
        (tmp_path / "models.toml").write_text(entry + stated)
        await running.reload()
        await complete(running, "a")
