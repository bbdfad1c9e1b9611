"""Converting published models to GGUF: the output matches the original model, and unsupported models are rejected."""

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
import tiny_llama
from engine_subjects import events_of, needs_xllamacpp, text_in
from stub_hub import StubHub, stub_hub
from tiny_llama import TinyLlama

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import InvalidField, ModelLoadFailed
from roost.worker.engines.context import EngineContext
from roost.worker.engines.interface import Sampling
from roost.worker.engines.llama_server.engine import LlamaServerEngine
from roost.worker.model_files.convert.llama_shape import llama_shape
from roost.worker.model_files.convert.model_config import UnsupportedModel
from roost.worker.model_files.convert.pre_tokenizer import RULES, pre_tokenizer
from roost.worker.model_files.fetch_job import Cancelled
from roost.worker.model_files.store.model_store import ModelStore

SOURCE = "hf:someone/tiny"
PROMPT = "the cat sat on the mat and looked at the dog, which slept on"
SPEC = ModelSpec("tiny", "llama-server", SOURCE, context_tokens=256)


@pytest.fixture
def hub() -> Iterator[StubHub]:
    with stub_hub() as hub:
        yield hub


def publish(hub: StubHub, files: Mapping[str, bytes]) -> None:
    for name, content in files.items():
        hub.publish("someone/tiny", name, content)


def store(hub: StubHub, folder: Path) -> ModelStore:
    return ModelStore(Catalogue(), folder / "models", environment=hub.environment(folder))


def ignore(_: str) -> None: ...


@pytest.mark.slow
@needs_xllamacpp
@pytest.mark.parametrize(
    ("model", "parts"),
    [(TinyLlama(seed=9), 1), (TinyLlama(seed=148, rule="llama-bpe", is_tied=False, rope=tiny_llama.LLAMA_3_ROPE), 3)],
    ids=["as SmolLM2", "as Llama 3.2, in three parts"],
)
async def test_a_converted_model_matches_the_reference_implementation(model: TinyLlama, parts: int, hub: StubHub, tmp_path: Path) -> None:
    """The seeds give a clear margin to the top token, because the engine computes in 8 bits and the reference in 32."""
    publish(hub, model.files(parts=parts))
    loaded = await LlamaServerEngine(EngineContext(files=store(hub, tmp_path))).load(SPEC)
    output = text_in(await events_of(loaded, PROMPT, Sampling(max_tokens=10)))
    await loaded.close()
    assert output == model.answer(PROMPT, 10)


@pytest.mark.slow
def test_a_model_is_converted_once_and_only_the_gguf_file_is_kept(hub: StubHub, tmp_path: Path) -> None:
    publish(hub, TinyLlama().files())
    output: list[str] = []
    path = store(hub, tmp_path).prepare(SPEC, output.append)
    assert SOURCE in output[0]
    assert "GGUF" in output[-1]
    assert path.name == "tiny.gguf"
    assert {each.name for each in path.parent.iterdir()} == {"tiny.gguf", "tiny.gguf.from", "tiny.gguf.ok", "tiny.gguf.use", "tiny.lock"}
    asked = len(hub.asked)
    assert store(hub, tmp_path).prepare(SPEC, ignore) == path
    assert len(hub.asked) == asked


@pytest.mark.slow
def test_a_kill_during_conversion_leaves_no_partial_file_and_needs_no_new_download(hub: StubHub, tmp_path: Path) -> None:
    publish(hub, TinyLlama().files())
    command = [sys.executable, "-m", "roost.worker", "prepare", SOURCE, "--models-dir", str(tmp_path / "models")]
    with subprocess.Popen(command, env=hub.environment(tmp_path), stdout=subprocess.PIPE, text=True) as worker:
        assert worker.stdout is not None
        assert any("converting" in line for line in worker.stdout)
        worker.send_signal(signal.SIGKILL)
    sent_bytes = hub.sent_bytes
    path = store(hub, tmp_path).prepare(SPEC, ignore)
    assert hub.sent_bytes == sent_bytes
    assert {each.name for each in path.parent.iterdir()} == {"tiny.gguf", "tiny.gguf.from", "tiny.gguf.ok", "tiny.gguf.use", "tiny.lock"}


@pytest.mark.slow
def test_a_cancelled_conversion_stops(hub: StubHub, tmp_path: Path) -> None:
    publish(hub, TinyLlama().files())
    cancelled = threading.Event()
    with pytest.raises(Cancelled):
        store(hub, tmp_path).prepare(SPEC, lambda output: cancelled.set() if "converting" in output else None, cancelled)
    assert list(tmp_path.rglob("*.gguf")) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"config.json": {"architectures": ["MistralForCausalLM"]}}, "MistralForCausalLM"),
        ({"tokenizer.json": {"model": {"type": "Unigram"}}}, "'Unigram'"),
        ({"config.json": None}, "no config.json"),
        ({"model.safetensors": None}, "no model.safetensors.index.json"),
    ],
    ids=["another architecture", "another tokenizer", "only GGUF files", "no safetensors"],
)
def test_an_unsupported_model_is_rejected_before_its_weights_are_downloaded(
    changes: dict[str, object], words: str, hub: StubHub, tmp_path: Path
) -> None:
    files = {**TinyLlama().files(), **{name: json.dumps(content).encode() for name, content in changes.items()}}
    publish(hub, {name: content for name, content in files.items() if changes.get(name, "") is not None})
    with pytest.raises(ModelLoadFailed, match=rf"{words}.*hf:ORG/REPO/FILE\.gguf"):
        store(hub, tmp_path).prepare(SPEC, ignore)
    assert not any(asked.startswith("GET") and asked.endswith(".safetensors") for asked in hub.asked)


@pytest.mark.slow
def test_weights_of_an_unsupported_type_are_rejected_and_deleted(hub: StubHub, tmp_path: Path) -> None:
    files = TinyLlama().files()
    publish(hub, {**files, "model.safetensors": files["model.safetensors"].replace(b'"BF16"', b'"F8_X"')})
    with pytest.raises(ModelLoadFailed, match=r"hf:someone/tiny .*F8_X"):
        store(hub, tmp_path).prepare(SPEC, ignore)
    assert {path.name for path in (tmp_path / "models").rglob("*") if path.is_file()} == {"tiny.lock", "tiny.gguf.use"}


@pytest.mark.slow
def test_an_unreachable_hub_error_suggests_offline_sources(hub: StubHub, tmp_path: Path) -> None:
    environment = {**hub.environment(tmp_path), "HF_ENDPOINT": "http://127.0.0.1:9"}
    with pytest.raises(ModelLoadFailed, match=r"hub http://127.0.0.1:9 cannot be reached .*path:FILE\.gguf.*MODEL=gemma-3-270m"):
        ModelStore(Catalogue(), tmp_path, environment=environment).prepare(SPEC, ignore)


@pytest.mark.parametrize(
    "changes",
    [
        {"architectures": None},
        {"hidden_size": "64"},
        {"hidden_act": "gelu"},
        {"num_hidden_layers": 0},
        {"rope_scaling": {"rope_type": "yarn", "factor": 4.0}},
        {"quantization_config": {"quant_method": "gptq"}},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_a_partly_unsupported_architecture_is_rejected(changes: dict[str, object]) -> None:
    with pytest.raises(UnsupportedModel):
        llama_shape({**TinyLlama().config(), **changes})


def test_position_settings_are_also_read_from_the_newer_config_layout() -> None:
    config = TinyLlama(rope=tiny_llama.LLAMA_3_ROPE).config()
    newer = {name: value for name, value in config.items() if not name.startswith("rope")}
    newer["rope_parameters"] = {"rope_theta": config["rope_theta"], **tiny_llama.LLAMA_3_ROPE}
    assert llama_shape(newer) == llama_shape(config)


@pytest.mark.parametrize("rule", RULES)
def test_a_pre_tokenizer_must_match_a_known_one_exactly(rule: str) -> None:
    tokenizer = TinyLlama(rule=rule).tokenizer()
    assert pre_tokenizer(tokenizer) == rule
    for step in RULES[rule]:
        changed = [*RULES[rule], step]
        with pytest.raises(UnsupportedModel, match="pre-tokenizer"):
            pre_tokenizer({**tokenizer, "pre_tokenizer": {"type": "Sequence", "pretokenizers": changed}})


@pytest.mark.parametrize("source", ["hf:someone", "hf:someone/tiny.gguf", "hf:someone/tiny/", "hf:someone/tiny/config.json", "hf:a/b@"])
def test_a_source_that_is_neither_a_file_nor_a_repository_is_rejected(source: str) -> None:
    with pytest.raises(InvalidField, match="hf:ORG/REPO"):
        ModelSpec("tiny", "llama-server", source)
