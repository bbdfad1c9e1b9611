"""What gives way when a download needs space. The hub, the servers and the disk's size are stand-ins."""

import os
import random
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest
from stub_hub import stub_hub

from roost.cluster.catalogue import parse_catalogue
from roost.cluster.models.hub_pin import HubPin
from roost.worker.checksums import sha256_note, stamp_of, write_stamp
from roost.worker.model_files.download.hub_cache import HubCache
from roost.worker.model_files.store.disk_space import MIN_FREE_BYTES
from roost.worker.model_files.store.inventory import FileLease
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.model_files.store.paths import ModelPaths
from roost.worker.model_files.store.unnamed_files import UnnamedFiles

SIZE = 100_000
UPLOAD = f"upload:{'a' * 32}/uploaded.gguf"


def catalogue_of(text):
    return parse_catalogue(text, "models.toml")


def set_free(monkeypatch, folder, size_bytes):
    def used():
        return sum(each.lstat().st_size for each in folder.rglob("*") if each.is_file())

    total = used() + size_bytes + MIN_FREE_BYTES
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=total - used()))


def test_only_unnamed_downloads_give_way_the_oldest_first_and_only_if_that_helps(tmp_path, monkeypatch):
    sources = {name: f"https://hub.test/{name}.gguf" for name in ("named", "draft", "used", "linked", "old", "recent")} | {"up": UPLOAD}
    catalogue = catalogue_of(f'[models.a]\nsource = "{sources["named"]}"\noptions.draft = "/models/draft.gguf"\n')
    files = {name: ModelPaths(catalogue, tmp_path).fetched_path(source) for name, source in sources.items()} | {
        "own": tmp_path / "own.gguf"
    }
    for at, (name, file) in enumerate(files.items()):
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(bytes(SIZE))
        if name != "own":
            write_stamp(file, stamp_of(file), "")
            os.utime(stamp_of(file), (at + 1, at + 1))
    os.link(files["linked"], tmp_path / "in-another-cache")
    lease = FileLease([files["used"]])
    lease.try_acquire()
    unnamed = UnnamedFiles(tmp_path, HubCache({}, tmp_path), lambda: catalogue, lambda: [UPLOAD])
    set_free(monkeypatch, tmp_path, 0)

    def deleted_for(size_bytes):
        unnamed.make_space(size_bytes)
        return [name for name, file in files.items() if not file.exists()]

    assert [deleted_for(each * SIZE) for each in (0, 3, 1, 2)] == [[], [], ["old"], ["old", "recent"]]
    lease.release()


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["models/hf", "elsewhere"])
@pytest.mark.sweep(1)
def test_a_servers_weights_give_way_only_in_a_cache_that_roost_owns(tmp_path, monkeypatch, cache):
    folder = tmp_path / "models"
    folder.mkdir()
    entries = {name: f'[models.{name}]\npreset = "vllm"\nsource = "hf:some/{name}"\n' for name in ("removed", "named", "foreign")}
    everything, left = catalogue_of("".join(entries.values())), catalogue_of(entries["named"])
    with stub_hub() as hub:
        environment = hub.environment(tmp_path) | {"HF_HOME": str(tmp_path / cache)}
        own = HubCache(environment, folder)
        for spec in everything:
            hub.publish(f"some/{spec.name}", "model.safetensors", random.Random(spec.name).randbytes(SIZE))
            hub.files[f"/api/models/some/{spec.name}/tree/main"] = b'[{"type": "file", "path": "model.safetensors", "size": 1, "oid": "0"}]'
            (HubCache(environment) if spec.name == "foreign" else own).fetch(spec, ModelStore(everything, folder).new_job(spec, print))
    unnamed = UnnamedFiles(folder, own, lambda: left, list)
    set_free(monkeypatch, folder, 0)
    lease = FileLease(own.records_of(everything.get("removed")))
    lease.try_acquire()
    assert not unnamed.make_space(SIZE)
    lease.release()
    assert not unnamed.make_space(2 * SIZE)
    by_path = f'[models.b]\npreset = "vllm"\nsource = "path:{own.revision_of(everything.get("removed")).snapshot}"\n'
    for entry in (by_path, entries["removed"] + 'args = ["--load-format", "safetensors"]\n'):
        assert not UnnamedFiles(folder, own, lambda entry=entry: catalogue_of(entries["named"] + entry), list).make_space(SIZE)
    unnamed.make_space(SIZE)
    assert [own.size_on_disk(everything.get(name)) for name in entries] == [None if cache == "models/hf" else SIZE, SIZE, SIZE]


def test_a_pinned_model_does_not_replace_another_revisions_file(tmp_path):
    catalogue = catalogue_of('[models.a]\nsource = "hf:some/model/a.gguf"\n')
    paths, spec = ModelPaths(catalogue, tmp_path), catalogue.get("a")
    (file := paths.path_of(spec)).parent.mkdir()
    file.write_bytes(b"old")
    write_stamp(file, sha256_note(file, tmp_path), "a" * 64)
    assert [paths.path_of(replace(spec, hub_pin=HubPin("1" * 40, digit * 64))) == file for digit in "ab"] == [True, False]
