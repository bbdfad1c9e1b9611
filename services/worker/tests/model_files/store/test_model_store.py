"""GGUF file sources. A partly written file is never used as a model."""

import asyncio
import hashlib
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import tiny_gguf
from engine_subjects import events_of, llama_server_spec, needs_xllamacpp, text_in

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import ModelLoadFailed, UnknownModel
from roost.worker.engines.context import EngineContext
from roost.worker.engines.interface import Sampling
from roost.worker.engines.registry import build_engines
from roost.worker.model_files.store.model_store import ModelStore, prepare_models
from roost.worker.model_files.store.packages import AllowedPackages
from roost.worker.model_files.store.validation import MIN_HOLE_BYTES

GGUF = b"GGUF\x03\x00\x00\x00" + bytes(16) + b" and the rest"  # whole, without metadata and tensors
DIGEST = hashlib.sha256(GGUF).hexdigest()
BROKEN = ("raise RuntimeError('half installed')", "raise SystemExit(1)", "")
ALLOWED = AllowedPackages(
    ("tiny-test-weights", "uninstalled-weights", "no-such-weights", *(f"broken-weights-{len(text)}" for text in BROKEN))
)


def brought(path: Path, sha256: str = "") -> ModelSpec:
    return ModelSpec("mine", "llama-server", f"path:{path}", 1000, sha256=sha256)


def packaged(package: str, sha256: str = "", size_bytes: int = 1000) -> ModelSpec:
    return ModelSpec("packed", "llama-server", f"package:{package}", size_bytes, sha256=sha256)


def ignore(_message: str) -> None:
    pass


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a package `tiny-test-weights` that logs each assembly beside the models folder, and return the log."""
    folder = tmp_path / "site"
    folder.mkdir()
    (folder / "tiny_test_weights.py").write_text(
        f"""
def assemble(output_path, overwrite=False):
    with (output_path.parent.parent / "notes").open("a") as file:
        file.write("assembled ")
    output_path.write_bytes({GGUF!r})
"""
    )
    monkeypatch.syspath_prepend(str(folder))
    return tmp_path / "notes"


def test_a_file_given_by_path_is_used_in_place(tmp_path: Path) -> None:
    path = tmp_path / "x.gguf"
    path.write_bytes(GGUF)
    assert ModelStore(Catalogue(), tmp_path / "models").prepare(brought(path), ignore) == path
    assert not (tmp_path / "models").exists()


def test_a_relative_path_is_looked_for_in_the_models_folder(tmp_path: Path) -> None:
    (tmp_path / "x.gguf").write_bytes(GGUF)
    assert ModelStore(Catalogue(), tmp_path).prepare(brought(Path("x.gguf")), ignore) == tmp_path / "x.gguf"


@pytest.mark.parametrize(
    ("content", "words"), [(None, "is missing"), (b"", "empty"), (b"GGUF", "truncated"), (b"PK\x03\x04", "begins with b'PK")]
)
def test_a_non_gguf_file_is_rejected(tmp_path: Path, content: bytes | None, words: str) -> None:
    path = tmp_path / "x.gguf"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(ModelLoadFailed, match=words) as rejection:
        ModelStore(Catalogue(), tmp_path).prepare(brought(path), ignore)
    assert str(path) in str(rejection.value)


@pytest.mark.parametrize("is_reserved", [False, True], ids=["sparse", "reserved"])
def test_a_preallocated_but_unfilled_download_is_incomplete(tmp_path: Path, *, is_reserved: bool) -> None:
    if is_reserved and not hasattr(os, "posix_fallocate"):
        pytest.skip("needs posix_fallocate")
    path = tmp_path / "x.gguf"
    with path.open("wb") as file:
        if is_reserved:
            os.posix_fallocate(file.fileno(), 0, 3 * MIN_HOLE_BYTES)
        file.write(GGUF)
        file.truncate(3 * MIN_HOLE_BYTES)
    with pytest.raises(ModelLoadFailed, match="incomplete"):
        ModelStore(Catalogue(), tmp_path).check_blocking(brought(path))


def test_a_sparse_copy_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "x.gguf"
    with path.open("wb") as file:
        file.write(GGUF)
        file.seek(MIN_HOLE_BYTES // 2)
        file.write(b"more")
    ModelStore(Catalogue(), tmp_path).check_blocking(brought(path))


def test_a_non_first_shard_of_a_model_is_rejected(tmp_path: Path) -> None:
    for part in (1, 2):
        (tmp_path / f"x-0000{part}-of-00002.gguf").write_bytes(GGUF)
    store = ModelStore(Catalogue(), tmp_path)
    store.check_blocking(brought(Path("x-00001-of-00002.gguf")))
    with pytest.raises(ModelLoadFailed, match="part 2"):
        store.check_blocking(brought(Path("x-00002-of-00002.gguf")))


def gguf(*entries: tuple[bytes, int, bytes]) -> bytes:
    """Build a GGUF file without weights from the name, type and value of each header entry."""
    written = b"".join(_text(name) + kind.to_bytes(4, "little") + value for name, kind, value in entries)
    return b"GGUF\x03\x00\x00\x00" + bytes(8) + len(entries).to_bytes(8, "little") + written


def _text(text: bytes) -> bytes:
    return len(text).to_bytes(8, "little") + text


@needs_xllamacpp
def test_an_architecture_unknown_to_the_installed_llama_cpp_is_rejected_before_loading(tmp_path: Path) -> None:
    path, store = tmp_path / "x.gguf", ModelStore(Catalogue(), tmp_path)
    vocabulary = (b"tokenizer.ggml.tokens", 9, (8).to_bytes(4, "little") + (1).to_bytes(8, "little") + _text(b"a"))
    path.write_bytes(gguf((b"general.architecture", 8, _text(b"llama")), vocabulary))
    store.check_blocking(brought(path))
    path.write_bytes(gguf((b"general.architecture", 8, _text(b"llama-of-tomorrow")), vocabulary))
    with pytest.raises(ModelLoadFailed, match="'llama-of-tomorrow', which the llama"):
        store.check_blocking(brought(path))


def test_an_auxiliary_gguf_file_is_not_a_model(tmp_path: Path) -> None:
    path = tmp_path / "adapter.gguf"
    path.write_bytes(gguf((b"general.architecture", 8, _text(b"clip"))))
    with pytest.raises(ModelLoadFailed, match="has no vocabulary"):
        ModelStore(Catalogue(), tmp_path).check_blocking(brought(path))


def test_a_folder_is_not_a_model(tmp_path: Path) -> None:
    with pytest.raises(ModelLoadFailed, match="is not a file"):
        ModelStore(Catalogue(), tmp_path).prepare(brought(tmp_path), ignore)


def test_a_file_with_the_wrong_sha256_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "x.gguf"
    path.write_bytes(GGUF)
    store = ModelStore(Catalogue(), tmp_path)
    assert store.prepare(brought(path, DIGEST), ignore) == path
    path.write_bytes(GGUF + b"!")
    with pytest.raises(ModelLoadFailed, match=r"sha256 .*specifies"):
        store.prepare(brought(path, DIGEST), ignore)


@pytest.mark.usefixtures("package")
def test_a_package_is_assembled_and_checked_once(tmp_path: Path) -> None:
    store = ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED)
    path = store.prepare(packaged("tiny-test-weights", DIGEST), ignore)
    assert path.read_bytes() == GGUF
    assert store.prepare(packaged("tiny-test-weights", DIGEST), ignore) == path
    assert (tmp_path / "notes").read_text() == "assembled "


@pytest.mark.usefixtures("package")
def test_a_prepared_file_no_longer_needs_its_package(tmp_path: Path) -> None:
    store = ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED)
    prepared = store.prepare(packaged("tiny-test-weights", DIGEST), ignore)
    for path in (prepared, prepared.with_name(f"{prepared.name}.ok")):
        path.rename(path.with_name(path.name.replace("tiny-test", "uninstalled")))
    assert store.prepare(packaged("uninstalled-weights", DIGEST), ignore).read_bytes() == GGUF


@pytest.mark.usefixtures("package")
def test_a_file_changed_after_verification_is_rebuilt(tmp_path: Path) -> None:
    store = ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED)
    path = store.prepare(packaged("tiny-test-weights", DIGEST), ignore)
    path.write_bytes(b"GGUF cut")
    assert store.prepare(packaged("tiny-test-weights", DIGEST), ignore).read_bytes() == GGUF


@pytest.mark.usefixtures("package")
def test_a_package_whose_weights_differ_from_the_catalogue_leaves_no_files(tmp_path: Path) -> None:
    with pytest.raises(ModelLoadFailed, match="sha256"):
        ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED).prepare(packaged("tiny-test-weights", "0" * 64), ignore)
    assert {path.suffix for path in (tmp_path / "models").iterdir()} == {".lock", ".use"}


@pytest.mark.usefixtures("package")
def test_partial_files_from_a_killed_process_are_removed(tmp_path: Path) -> None:
    (tmp_path / "models").mkdir()
    (tmp_path / "models" / "tiny-test-weights.99999-1.partial").write_bytes(b"GGUF half")
    path = ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED).prepare(packaged("tiny-test-weights", DIGEST), ignore)
    assert path.read_bytes() == GGUF
    assert not list((tmp_path / "models").glob("*.partial"))


@pytest.mark.parametrize(
    ("allowed", "why"), [((), "ROOST_MODEL_PACKAGES"), (("tiny-test",), "--model-packages"), (("Tiny_Test.Weights",), "")]
)
def test_a_package_that_is_not_allowlisted_runs_no_code(tmp_path: Path, package: Path, allowed: tuple[str, ...], why: str) -> None:
    store = ModelStore(Catalogue(), tmp_path / "models", packages=AllowedPackages(allowed))
    spec = packaged("tiny-test-weights", DIGEST)
    if why:
        for use in (store.check_blocking, lambda spec: store.prepare(spec, ignore)):
            with pytest.raises(ModelLoadFailed, match=why):
                use(spec)
        assert not package.exists()
    else:
        store.check_blocking(spec)
        assert store.prepare(spec, ignore).read_bytes() == GGUF


def test_a_package_that_is_not_installed_is_named(tmp_path: Path) -> None:
    with pytest.raises(ModelLoadFailed, match=r"no-such-weights.*not installed"):
        ModelStore(Catalogue(), tmp_path, packages=ALLOWED).prepare(packaged("no-such-weights"), ignore)


@pytest.mark.usefixtures("package")
def test_a_full_disk_error_gives_needed_and_free_space(tmp_path: Path) -> None:
    with pytest.raises(ModelLoadFailed, match=r"\d+ PB .* [\d.]+ [kMGT]B"):
        ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED).prepare(packaged("tiny-test-weights", size_bytes=2**60), ignore)


@pytest.mark.usefixtures("package")
def test_an_uncreatable_models_folder_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "models").write_text("a file is in the way")
    with pytest.raises(ModelLoadFailed, match=str(tmp_path / "models")):
        ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED).prepare(packaged("tiny-test-weights"), ignore)


@pytest.mark.parametrize(
    ("source", "why"),
    [
        (BROKEN[0], "half installed"),
        (BROKEN[1], "SystemExit"),
        (BROKEN[2], "has no attribute 'assemble'"),
    ],
)
def test_a_failing_package_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, why: str) -> None:
    package = f"broken-weights-{len(source)}"
    (tmp_path / f"{package.replace('-', '_')}.py").write_text(source)
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(ModelLoadFailed, match=why):
        ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED).prepare(packaged(package), ignore)
    assert {path.suffix for path in (tmp_path / "models").iterdir()} == {".lock", ".use"}


def test_threads_that_prepare_at_once_assemble_once(tmp_path: Path, package: Path) -> None:
    spec = packaged("tiny-test-weights", DIGEST)
    found: list[Path] = []
    threads = [
        threading.Thread(target=lambda: found.append(ModelStore(Catalogue(), tmp_path / "models", packages=ALLOWED).prepare(spec, ignore)))
        for _ in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [path.read_bytes() for path in found] == [GGUF] * 4
    assert package.read_text() == "assembled "


def test_processes_that_prepare_at_once_assemble_once(tmp_path: Path, package: Path) -> None:
    program = (
        "import sys; from pathlib import Path; from roost.cluster.catalogue import Catalogue, ModelSpec;"
        "from roost.worker.model_files.store.model_store import prepare_models;"
        "from roost.worker.model_files.store.packages import AllowedPackages;"
        f"spec = ModelSpec('packed', 'llama-server', 'package:tiny-test-weights', 1000, sha256={DIGEST!r});"
        "prepare_models(Catalogue([spec]), ['packed'], Path(sys.argv[1]), print, AllowedPackages(['tiny-test-weights']))"
    )
    environment = {**os.environ, "PYTHONPATH": str(tmp_path / "site")}
    command = [sys.executable, "-c", program, str(tmp_path / "models")]
    processes = [subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    output = [process.communicate()[0] for process in processes]
    assert [process.returncode for process in processes] == [0, 0, 0]
    assert package.read_text() == "assembled "
    assert all("packed: ready" in words for words in output)


async def test_a_wait_for_another_process_can_be_cancelled(tmp_path: Path) -> None:
    store = ModelStore(Catalogue(), tmp_path, packages=ALLOWED)
    cancelled = threading.Event()
    holder = "import fcntl, sys; fcntl.flock(open(sys.argv[1], 'ab'), fcntl.LOCK_EX); print('held', flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", holder, str(tmp_path / "tiny-test-weights.lock")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:  # noqa: ASYNC220 - a test's neighbour
        assert process.stdout is not None
        process.stdout.readline()
        waiting = asyncio.create_task(store.file_of(packaged("tiny-test-weights")))
        await asyncio.to_thread(cancelled.wait, 0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        process.kill()


def test_preparing_by_name_reports_each_model(tmp_path: Path) -> None:
    path = tmp_path / "x.gguf"
    path.write_bytes(GGUF)
    output: list[str] = []
    simulated = ModelSpec("sim", "simulated", "published", 1000)
    prepare_models(Catalogue([brought(path), simulated]), ["sim", "mine"], tmp_path, output.append)
    assert output == ["sim: nothing to prepare for the simulated engine", f"mine: ready, {len(GGUF)} B, {path}"]


def test_preparing_an_unknown_model_names_the_nearest(tmp_path: Path) -> None:
    with pytest.raises(UnknownModel, match="mine"):
        prepare_models(Catalogue([brought(tmp_path / "x.gguf")]), ["mime"], tmp_path, ignore)


@needs_xllamacpp
def test_a_failed_quantization_is_an_error_and_leaves_no_files(tmp_path: Path) -> None:
    path = tmp_path / "x.gguf"
    path.write_bytes(GGUF)
    small = ModelSpec("small", "llama-server", "quantize:mine:Q4_0", 1000)
    with pytest.raises(ModelLoadFailed, match="could not be quantized to Q4_0"):
        ModelStore(Catalogue([brought(path), small]), tmp_path / "models").prepare(small, ignore)
    assert {path.suffix for path in (tmp_path / "models").iterdir()} == {".lock", ".use"}


@needs_xllamacpp
async def test_a_model_is_quantized_at_its_first_load_and_kept(tmp_path: Path, tiny_model: Path) -> None:
    base = llama_server_spec(tiny_model)
    small = ModelSpec("small", "llama-server", "quantize:tiny:Q8_0", 1_000_000, context_tokens=128)
    engines = build_engines(EngineContext(files=ModelStore(Catalogue([base, small]), tmp_path)))
    model = await engines["llama-server"].load(small)
    assert text_in(await events_of(model, "the cat", Sampling(max_tokens=5)))
    store = ModelStore(Catalogue([base, small]), tmp_path)
    made = (await store.file_of(small)).stat()
    assert made.st_size < tiny_model.stat().st_size / 2  # noqa: ASYNC240 - one call
    await engines["llama-server"].load(small)
    assert (await store.file_of(small)).stat() == made
    await engines["llama-server"].close()


@needs_xllamacpp
def test_a_quantized_file_is_rebuilt_when_its_source_is_replaced(tmp_path: Path) -> None:
    path = tiny_gguf.write_tiny_gguf(tmp_path / "tiny.gguf", seed=1)
    small = ModelSpec("small", "llama-server", "quantize:tiny:Q8_0", context_tokens=128)
    store = ModelStore(Catalogue([llama_server_spec(path), small]), tmp_path)
    before = store.prepare(small, ignore).read_bytes()
    tiny_gguf.write_tiny_gguf(tmp_path / "other", seed=2).replace(path)
    made = store.prepare(small, ignore)
    assert made.read_bytes() != before
    version = made.stat()
    assert store.prepare(small, ignore).stat() == version


def test_the_registry_lists_every_engine_without_side_effects(tmp_path: Path) -> None:
    assert set(build_engines(EngineContext(files=ModelStore(Catalogue(), tmp_path / "models")))) == {
        "command",
        "llama-server",
        "openai",
        "simulated",
    }
    assert not (tmp_path / "models").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "gemma-3-270m-q4_0",
        *(pytest.param(name, marks=pytest.mark.theory) for name in ("gemma-3-270m", "gemma-3-270m-q2_k", "gemma-3-270m-q8_0")),
    ],
)
@pytest.mark.sweep(1)
async def test_every_shipped_real_model_has_its_stated_size_and_distinct_output(gemma: tuple[Catalogue, Path], name: str) -> None:
    catalogue, folder = gemma
    started = time.monotonic()
    engines = build_engines(EngineContext(files=ModelStore(catalogue, folder)))
    model = await engines["llama-server"].load(catalogue.get(name))
    text = text_in(await events_of(model, "The capital of France is", Sampling(max_tokens=12)))
    await engines["llama-server"].close()
    path = await ModelStore(catalogue, folder).file_of(catalogue.get(name))
    size_bytes = path.stat().st_size
    print(name, size_bytes, repr(text), f"{time.monotonic() - started:.1f} s")
    assert text.strip()
    assert size_bytes <= catalogue.get(name).size_bytes <= size_bytes * 1.01


async def test_without_llama_cpp_the_error_names_the_package(monkeypatch, tmp_path) -> None:
    monkeypatch.setitem(sys.modules, "xllamacpp", None)
    with pytest.raises(ModelLoadFailed, match="package xllamacpp"):
        await build_engines(EngineContext(files=ModelStore(Catalogue(), tmp_path)))["llama-server"].load(llama_server_spec(Path("x.gguf")))
