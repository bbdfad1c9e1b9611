"""Adding and removing models in a catalogue file preserves the rest of its text."""

import json
import os
import tomllib
from pathlib import Path

import pytest
from client_peers import Roost
from hub_folders import write_folder
from tiny_gguf import write_tiny_gguf

from roost.cli.catalogue_text import build_entry, with_models, without_model
from roost.cli.doctor.findings import check_served
from roost.cli.doctor.probes import _check_catalogue
from roost.cluster.catalogue import default_catalogue_text, parse_catalogue
from roost.cluster.config_entries import ConfigEntry
from roost.cluster.errors import InvalidField, UnknownModel

EXAMPLES = sorted((Path(__file__).parents[2] / "examples").glob("*.toml"))
TEXTS = {"shipped": default_catalogue_text()} | {path.stem: path.read_text() for path in EXAMPLES}
MINE = {"source": "path:mine.gguf"}


def names_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.parametrize("text", TEXTS.values(), ids=TEXTS)
def test_adding_and_removing_preserves_all_other_text(text: str) -> None:
    more = with_models(text, "m", {"mine.2": MINE})
    assert more.startswith(text.rstrip())
    assert without_model(more, "m", "mine.2").rstrip() == text.rstrip()
    last = parse_catalogue(text, "m").names[-1]
    left = without_model(text, "m", last)
    assert parse_catalogue(left, "m").names == parse_catalogue(text, "m").names[:-1]
    assert [line for line in text.splitlines() if line.startswith("#")] == [line for line in left.splitlines() if line.startswith("#")]


def test_command_line_values_are_parsed_as_toml() -> None:
    settings = ["size=2.5GB", "idle_unload_s=300", "limits.parallel = 8", 'options.flash_attn="on"', "exact=true"]
    assert build_entry("path:x.gguf", ["a", "b"], settings) == {
        "source": "path:x.gguf",
        "aliases": ["a", "b"],
        "size": "2.5GB",
        "idle_unload_s": 300,
        "limits": {"parallel": 8},
        "options": {"flash_attn": "on"},
        "exact": True,
    }


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda text: with_models(text, "m.toml", {"base": MINE}), "name: 'base'"),
        (lambda text: with_models(text, "m.toml", {"new": {**MINE, "aliases": ["base"]}}), "'base'"),
        (lambda text: with_models("[models", "m.toml", {"new": MINE}), "models: m.toml line 1:"),
        (lambda text: without_model(text, "m.toml", "base"), "small.source: "),
        (lambda text: build_entry("path:x.gguf", (), ["limits"]), "must be KEY=VALUE"),
        (lambda text: build_entry("path:x.gguf", (), ["source.x=1"]), "set: 'source.x'"),
    ],
)
def test_an_edit_that_would_break_the_catalogue_is_rejected(change: object, expected: str) -> None:
    text = '[models.base]\nsource = "path:b.gguf"\n[models.small]\nsource = "quantize:base:Q4_0"\n'
    assert callable(change)
    with pytest.raises(InvalidField) as rejection:
        change(text)
    assert expected in str(rejection.value)


def test_removing_an_unknown_model_is_rejected() -> None:
    with pytest.raises(UnknownModel) as rejection:
        without_model(with_models("", "m", {"mine": MINE}), "m", "min")
    assert rejection.value.nearest == ("mine",)


@pytest.mark.parametrize("setting", ["limits.parallel=2", "limits.context_tokens=8192", "options.speculative=draft-mtp"])
async def test_an_entry_that_cannot_load_its_file_is_added_with_a_warning(tmp_path: Path, roost: Roost, setting: str) -> None:
    source = f"path:{write_tiny_gguf(tmp_path / 'm.gguf')}"
    added = await roost("models", "add", "mine", "--source", source, "--set", setting, "--models", str(tmp_path / "models.toml"))
    assert added.code == 0
    assert (setting.partition("=")[0] in added.err) if "parallel" not in setting else not added.err


@pytest.mark.parametrize(
    ("template", "args", "expected"),
    [
        ("<tool_call> enable_thinking", (), ["--reasoning-parser", "qwen3"]),
        ("<tool_call> enable_thinking", ("--", "--reasoning-parser=mine"), ["--reasoning-parser=mine"]),
        ("<tool_call>", (), None),
    ],
)
async def test_a_new_entry_of_a_reasoning_model_gets_its_parser(tmp_path, roost, template, args, expected):
    source, file = write_folder(tmp_path / "m", 1, template, model_type="qwen3"), tmp_path / "models.toml"
    added = await roost("models", "add", "m", "--preset", "vllm", "--source", str(source), "--models", str(file), *args)
    assert tomllib.loads(file.read_text())["models"]["m"].get("args") == expected
    assert ("--reasoning-parser qwen3" in added.err) == bool(expected and not args)


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (("--", "--port", "8000"), "--port"),
        (("--", "--port=8000"), "--port"),
        (("--", "--dtype float32"), "--dtype"),
        (("--", "--served_model_name", "other"), "--served-model-name"),
        (("--", "--api-key", "secret"), "--api-key"),
        (("--", "--host", "0.0.0.0"), "--host"),
        (("--set", 'args=["vllm", "serve", "--dtype", "half"]'), "first argument"),
        (("--", "--dtype", "half", "\N{EM DASH}enforce-eager"), "enforce-eager"),
        (("--", "--dtype", "half", "\\", "--enforce-eager"), "argument 3"),
        (("--", "--gpu-memory-utilization", "90"), "--gpu-memory-utilization"),
        (("--", "--max-model-len", "--enforce-eager"), "--max-model-len"),
        (("--", "--max-model-len", "-1", "--gpu-memory-utilization=0.95", "--host", "127.0.0.1"), ""),
        (("--set", "size=1GB", "--", "--gpu-memory-utilization=0.1"), "`size`"),
        (("--set", "gpus=2", "--", "-tp", "4"), "for 4"),
        (("--set", "gpus=4", "--", "--tensor-parallel-size=2"), "for 2"),
        (("--set", "gpus=4", "--", "-tp", "2", "-pp", "2"), ""),
        (("--set", "gpus=4", "--", "-pp", "2"), ""),
        (("--set", "limits.context_tokens=8192", "--", "--max-model-len=4096"), "8192"),
        (("--set", "limits.context_tokens=512", "--", "--max-model-len", "4096"), "512"),
        (("--set", "limits.context_tokens=8192", "--", "--max-model-len", "8192"), ""),
        (("--", "--chat-template", "/no/chat.jinja"), "/no/chat.jinja"),
        (("--set", "options.program=/no/vllm"), "/no/vllm"),
        (("--set", "size=2MB"), "weights"),
        (("--set", "options.port=8000", "--", "--port", "8000", "--served-model-name", "old", "m"), ""),
        (("--set", "options.port=8001", "--", "--port", "8000"), "--port"),
        (("--set", "size=2MB", "--set", "options.program=python", "--", "--load-format", "bitsandbytes"), ""),
        (("--set", "size=1GB", "--", "--hf-overrides", '{"a": 1}', '--hf-overrides={"a": 1}', "--api-key", "{key}"), ""),
    ],
)
async def test_add_and_doctor_warn_of_an_entry_whose_server_will_not_work(tmp_path, monkeypatch, roost, words, named):
    monkeypatch.chdir(tmp_path)
    write_folder(tmp_path / "weights", 0.005)
    added = await roost("models", "add", "m", "--preset", "vllm", "--source", "path:weights", *words)
    found = " ".join(each.problem for each in _check_catalogue(tmp_path / "models.toml"))
    assert added.code == 0
    for text in (added.err, found):
        assert named in text if named else not text
        assert "secret" not in text


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (("--source", "org/repo"), "hf:org/repo"),
        (("--dtype", "half"), "`--`"),
        ((), "--source"),
        (("--source", "path:/weights", "--", "--model", "org/other"), "--model"),
        (("--source", "path:/weights", "--", "--api-key", "..."), "secret"),
    ],
)
async def test_a_usual_mistake_in_adding_a_model_gets_its_correction(tmp_path, roost, words, hint):
    added = await roost("models", "add", "m", "--preset", "vllm", "--models", str(tmp_path / "models.toml"), *words)
    assert added.code != 0
    assert hint in added.err


@pytest.mark.parametrize(("path", "hint"), [("absent", "does not exist"), ("weights/model.safetensors", "folder")])
async def test_add_says_what_is_wrong_with_the_path_of_weights(tmp_path, roost, path, hint):
    write_folder(tmp_path / "weights", 0.005)
    (tmp_path / "weights/model.safetensors").touch()
    file = ("--models", str(tmp_path / "models.toml"))
    added = await roost("models", "add", "m", "--preset", "vllm", "--source", f"path:{tmp_path / path}", *file)
    assert hint in added.err
    assert "config.json" not in added.out + added.err


async def test_models_are_added_and_removed_through_a_symlink(tmp_path: Path, roost: Roost) -> None:
    (tmp_path / "real.toml").write_text("# mine\n")
    (tmp_path / "link.toml").symlink_to("real.toml")
    file = ("--models", str(tmp_path / "link.toml"))
    added = await roost("models", "add", "mine", "--source", "path:x.gguf", "--alias", "chat", *file)
    assert (added.code, (tmp_path / "real.toml").read_text()) == (
        0,
        '# mine\n\n[models.mine]\nsource = "path:x.gguf"\naliases = ["chat"]\n',
    )
    assert (await roost("models", "remove", "chat", *file)).code == 0
    assert (tmp_path / "real.toml").read_text().endswith('source = "path:x.gguf"\naliases = []\n')
    removed = await roost("models", "remove", "mine", *file)
    assert (removed.code, (tmp_path / "real.toml").read_text().strip()) == (0, "# mine")
    assert (tmp_path / "link.toml").is_symlink()
    assert names_in(tmp_path) == ["link.toml", "real.toml"]  # nothing half written stays


def test_removing_the_last_model_leaves_a_file_that_does_not_look_truncated() -> None:
    left = without_model(with_models("", "m", {"mine": MINE}), "m", "mine")
    assert left.startswith("#")
    assert with_models(left, "m", {"mine": MINE}).startswith(left)


@pytest.mark.parametrize("subcommand", [("add", "mine", "--source", "path:x.gguf"), ("remove", "mine")], ids=["add", "remove"])
async def test_a_path_that_is_not_a_regular_file_is_left_unchanged(tmp_path: Path, roost: Roost, subcommand: tuple[str, ...]) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "circle").symlink_to("circle")
    for name, expected in (("pipe", "regular file"), ("circle", "cannot be read")):
        rejected = await roost("models", *subcommand, "--models", str(tmp_path / name))
        assert rejected.code == 2
        assert expected in rejected.err
    assert (tmp_path / "pipe").is_fifo()
    assert names_in(tmp_path) == ["circle", "pipe"]


async def test_add_warns_of_a_relative_folder_that_is_not_there(tmp_path, monkeypatch, roost):
    monkeypatch.chdir(tmp_path)
    added = await roost("models", "add", "m", "--preset", "vllm", "--source", "path:weights/typo")
    assert (added.code, "warning" in added.err, "weights/typo" in added.err) == (0, True, True)


def test_doctor_warns_of_a_running_clusters_contradictory_entry():
    entry = ConfigEntry("model", "m", json.dumps({"preset": "vllm", "source": "hf:a/b", "gpus": 1, "args": ["-tp", "2"]}), workers=("w",))
    assert ["gpus" in each.problem for each in check_served([entry])] == [True]
