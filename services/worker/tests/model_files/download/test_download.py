"""Verified, resumable model downloads, tested against a stub of the hub."""

import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import tiny_gguf
from platform_needs import NEEDS_DEV_FULL
from stub_hub import StubHub, stub_hub

from roost.cluster.catalogue import Catalogue, ModelSpec, parse_catalogue
from roost.cluster.errors import ModelLoadFailed
from roost.worker.model_files.download.download_child import main
from roost.worker.model_files.store.model_store import ModelStore, prepare_models

pytestmark = pytest.mark.slow

SOURCE = "hf:someone/tiny-GGUF/tiny.Q4_0.gguf"


@pytest.fixture(scope="module")
def content(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    return tiny_gguf.write_tiny_gguf(tmp_path_factory.mktemp("made") / "tiny.gguf").read_bytes()


@pytest.fixture
def hub(content: bytes) -> Iterator[StubHub]:
    with stub_hub() as hub:
        hub.publish("someone/tiny-GGUF", "tiny.Q4_0.gguf", content)
        hub.files["/models/tiny.gguf"] = content
        yield hub


def store(hub: StubHub, folder: Path, **environment: str) -> ModelStore:
    return ModelStore(Catalogue(), folder / "models", environment={**hub.environment(folder), **environment})


def fetched(source: str, **changes: str) -> ModelSpec:
    return ModelSpec("tiny", "llama-server", source, **changes)  # type: ignore[arg-type]  # texts, as the dataclass checks


def ignore(_: str) -> None: ...


@pytest.mark.e2e
def test_a_file_of_the_hub_is_fetched_once(hub: StubHub, content: bytes, tmp_path: Path) -> None:
    output: list[str] = []
    path = store(hub, tmp_path).prepare(fetched(SOURCE), output.append)
    assert path.read_bytes() == content
    assert output[0] == f"tiny: fetching {SOURCE}"
    asked = len(hub.asked)
    assert store(hub, tmp_path).prepare(fetched(SOURCE), output.append) == path
    assert len(hub.asked) == asked
    assert [each.name for each in path.parent.iterdir() if each.is_dir()] == []


def test_a_hub_timeout_of_years_is_accepted(hub: StubHub, content: bytes, tmp_path: Path) -> None:
    """With telemetry, the library may first connect with a timeout of its own."""
    years = dict.fromkeys(("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"), "1500000000")
    assert store(hub, tmp_path, HF_HUB_DISABLE_TELEMETRY="1", **years).prepare(fetched(SOURCE), print).read_bytes() == content


def test_a_source_may_be_fetched_before_any_catalogue_names_it(hub: StubHub, tmp_path: Path) -> None:
    output: list[str] = []
    prepare_models(Catalogue(), [f"{hub.address}/models/tiny.gguf"], tmp_path, output.append)
    (spec,) = parse_catalogue(output[-1].partition("\n\n")[2], "models.toml")
    assert (spec.name, spec.engine, spec.source) == ("tiny", "llama-server", f"{hub.address}/models/tiny.gguf")
    assert ModelStore(Catalogue(), tmp_path).existing_file(spec)


@pytest.mark.parametrize(("source", "lookups"), [("{hub}/models/tiny.gguf", 0), (SOURCE, 1)], ids=["of the web", "of the hub"])
def test_an_interrupted_download_resumes_at_its_offset_even_in_a_later_fetch(
    source: str, lookups: int, hub: StubHub, content: bytes, tmp_path: Path
) -> None:
    spec = fetched(source.format(hub=hub.address))
    hub.breaks, hub.refusals = [200_000, 100_000], [*[0] * lookups, 0, 0, 410]
    with pytest.raises(ModelLoadFailed, match="could not be fetched"):
        store(hub, tmp_path).prepare(spec, ignore)
    assert store(hub, tmp_path).prepare(spec, ignore).read_bytes() == content
    assert hub.sent_bytes == len(content)


def test_a_file_that_was_changed_meanwhile_is_fetched_anew(hub: StubHub, content: bytes, tmp_path: Path) -> None:
    spec = fetched(f"{hub.address}/models/tiny.gguf")
    hub.breaks, hub.refusals = [200_000], [0, 410]
    with pytest.raises(ModelLoadFailed, match="could not be fetched"):
        store(hub, tmp_path).prepare(spec, ignore)
    changed = hub.files["/models/tiny.gguf"] = content[:100_000] + bytes(1000) + content[101_000:]
    assert store(hub, tmp_path).prepare(spec, ignore).read_bytes() == changed


def test_a_range_response_with_the_wrong_offset_is_not_appended(hub: StubHub, content: bytes, tmp_path: Path) -> None:
    hub.breaks, hub.early_bytes = [200_000], 1000
    assert store(hub, tmp_path).prepare(fetched(f"{hub.address}/models/tiny.gguf"), ignore).read_bytes() == content


@NEEDS_DEV_FULL
def test_a_file_that_fills_the_disk_is_deleted(hub: StubHub, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").symlink_to("/dev/full")
    assert main(f"{hub.address}/models/tiny.gguf", tmp_path) == 1
    assert "is full" in capsys.readouterr().err
    assert not (tmp_path / "file").is_symlink()


def test_a_busy_or_restarting_server_is_retried(hub: StubHub, content: bytes, tmp_path: Path) -> None:
    hub.refusals = [429, 503]
    assert store(hub, tmp_path).prepare(fetched(f"{hub.address}/models/tiny.gguf"), ignore).read_bytes() == content


def test_a_download_that_does_not_match_its_source_metadata_is_rejected(hub: StubHub, tmp_path: Path) -> None:
    hub.false_digest = "0" * 64
    with pytest.raises(ModelLoadFailed, match=r"sha256 .*source .*0000"):
        store(hub, tmp_path).prepare(fetched(SOURCE), ignore)


def test_a_download_that_does_not_match_the_catalogue_is_rejected(hub: StubHub, content: bytes, tmp_path: Path) -> None:
    with pytest.raises(ModelLoadFailed, match=r"sha256 .*specifies"):
        store(hub, tmp_path).prepare(fetched(SOURCE, sha256="0" * 64), ignore)
    assert store(hub, tmp_path).prepare(fetched(SOURCE, sha256=hashlib.sha256(content).hexdigest()), ignore).is_file()


def test_a_token_comes_from_a_file(hub: StubHub, content: bytes, tmp_path: Path) -> None:
    hub.token = "hf_only_for_tests"  # noqa: S105 - of the stub
    with pytest.raises(ModelLoadFailed, match="HF_TOKEN_PATH"):
        store(hub, tmp_path).prepare(fetched(SOURCE), ignore)
    (tmp_path / "token").write_text(f"{hub.token}\n")
    assert store(hub, tmp_path, HF_TOKEN_PATH=str(tmp_path / "token")).prepare(fetched(SOURCE), ignore).read_bytes() == content


def test_a_missing_file_is_an_error(hub: StubHub, tmp_path: Path) -> None:
    for source in ("hf:someone/tiny-GGUF/other.gguf", f"{hub.address}/models/other.gguf"):
        with pytest.raises(ModelLoadFailed, match="404"):
            store(hub, tmp_path).prepare(fetched(source), ignore)


def test_all_shards_of_a_model_are_fetched_into_one_folder(hub: StubHub, content: bytes, tmp_path: Path) -> None:
    for part in (1, 2):
        hub.publish("someone/large-GGUF", f"Q4/large-0000{part}-of-00002.gguf", content)
    path = store(hub, tmp_path).prepare(fetched("hf:someone/large-GGUF/Q4/large-00001-of-00002.gguf"), ignore)
    assert path.name == "large-00001-of-00002.gguf"
    assert path.with_name("large-00002-of-00002.gguf").read_bytes() == content


def test_all_shards_are_fetched_from_a_hub_download_url(hub: StubHub, tmp_path: Path) -> None:
    """Each shard needs its own URL: copies of the first shard would not form a model."""
    wholes = [tiny_gguf.write_tiny_gguf(tmp_path / f"{seed}.gguf", seed=seed).read_bytes() for seed in (1, 2)]
    hub.files |= {f"/models/large-0000{part}-of-00002.gguf": whole for part, whole in enumerate(wholes, 1)}
    path = store(hub, tmp_path).prepare(fetched(f"{hub.address}/models/large-00001-of-00002.gguf?download=true"), ignore)
    assert [path.read_bytes(), path.with_name("large-00002-of-00002.gguf").read_bytes()] == wholes
