"""The folders of other programs, laid out by hand. tests/real_servers/test_own_models.py has the programs write them."""

import hashlib
import json
import os
import time
from pathlib import Path

import pytest
from gguf_headers import write_header, write_projector_header
from structlog.testing import capture_logs

from roost.cluster.models.ollama_options import WHOLE_CONTEXT
from roost.infra.catalogue_file import CatalogueFile
from roost.infra.folder_warnings import lines_of, reasons_by_name, warnings_of
from roost.infra.model_folder import find_models
from roost.infra.model_stores.creation_time import created_ns
from roost.infra.model_stores.places import usual_stores


def write(path, content=b"GGUF"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def in_ollama(store, place, inherited=(), **layers):
    listed = []
    for kind, content in layers.items():
        write(store / "blobs" / f"sha256-{(digest := hashlib.sha256(content).hexdigest())}", content)
        listed.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"})
        if kind in inherited:  # as `ollama create` marks what it takes from another model or a file
            listed[-1]["from"] = "base:latest"
    return write(store / "manifests" / place, json.dumps({"layers": listed}).encode())


def names(folder):
    return {spec.name: spec for spec in find_models(folder).specs}


def test_an_ollama_store_has_its_names_projectors_and_settings(tmp_path):
    params = b'{"temperature": 0.2, "num_predict": 9, "num_ctx": 4096}'
    in_ollama(tmp_path, "registry.ollama.ai/library/see/latest", model=b"GGUF1", projector=b"GGUF2")
    in_ollama(tmp_path, "registry.ollama.ai/me/pirate/v1", model=b"GGUF1", projector=b"GGUF2", params=params, system=b"Arr")
    in_ollama(tmp_path, "hf.co/o/r/Q8_0", model=b"GGUF3")
    found = names(tmp_path)
    assert found.keys() == {"see:latest", "hf.co/o/r:Q8_0"}
    assert found["see:latest"].other_names == ("see", "me/pirate:v1")
    assert (tmp_path / "blobs" / found["see:latest"].mmproj).read_bytes() == b"GGUF2"
    settings = found["see:latest"].request_for("me/pirate:v1")
    assert (settings.defaults, settings.system) == ({"temperature": 0.2, "max_tokens": 9}, "Arr")


@pytest.mark.parametrize(
    "damage", [b"", b"{", b"[]", b'{"layers": [{"mediaType": "x", "digest": "../../x"}]}', b'{"layers": null}', b"\xff"]
)
def test_a_damaged_manifest_costs_only_its_model(tmp_path, damage):
    in_ollama(tmp_path, "registry.ollama.ai/library/good/latest", model=b"GGUF1")
    write(tmp_path / "manifests/registry.ollama.ai/library/bad/7b", damage)
    assert names(tmp_path).keys() == {"good:latest"}
    assert ["bad:7b" in why for why in find_models(tmp_path).skipped.values()] == [True]


def test_what_only_ollama_can_run_points_to_adoption(tmp_path):
    in_ollama(tmp_path, "registry.ollama.ai/library/tuned/latest", model=b"GGUF1", adapter=b"GGUF2")
    assert ["--adopt" in why for why in find_models(tmp_path).skipped.values()] == [True]


def test_a_dangling_link_and_an_unreadable_folder_are_named(tmp_path, monkeypatch):
    write(tmp_path / "good.gguf"), write(tmp_path / "locked/x.gguf")
    (tmp_path / "gone.gguf").symlink_to("nowhere")
    scandir = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: scandir(path / "x.gguf" if path.name == "locked" else path))  # root can read anything
    assert names(tmp_path).keys() == {"good"}
    assert set(map(str, find_models(tmp_path).skipped)) == {"gone.gguf", "locked"}


def test_a_hub_cache_serves_the_newest_whole_file_with_a_projector_from_any_snapshot(tmp_path):
    root = tmp_path / "models--o--r-GGUF"
    for name in ("a/m-Q8_0.gguf", "a/mmproj-F16.gguf", "b/m-Q8_0.gguf", "b/m-F16-00001-of-00002.gguf"):
        write(root / "snapshots" / name)
    write(root / "snapshots/a/m-F16-00001-of-00002.gguf"), write(root / "snapshots/a/m-F16-00002-of-00002.gguf")
    write(root / "refs/main", b"b"), write(root / "blobs" / ("0" * 64))
    found = names(tmp_path)
    assert {name: spec.source.split("/")[-2] for name, spec in found.items()} == {"o/r-GGUF:Q8_0": "b", "o/r-GGUF:F16": "a"}
    assert found["o/r-GGUF:Q8_0"].mmproj == "../a/mmproj-F16.gguf"
    assert {"m-Q8_0", "hf.co/o/r-GGUF:Q8_0"} <= set(found["o/r-GGUF:Q8_0"].aliases)


def test_names_in_lm_studio_survive_a_second_quantization(tmp_path):
    folder = tmp_path / ".lmstudio/models"
    write(folder / "maker/Chat-7B-GGUF/Chat-7B-Q4_K_M.gguf")
    [before] = names(folder).values()
    write(folder / "maker/Chat-7B-GGUF/Chat-7B-Q2_K.gguf")
    after = names(folder)["chat-7b@q4_k_m"]
    assert before.name == "chat-7b"
    assert {before.name, *before.aliases} == {after.name, *after.aliases} == {"chat-7b", "chat-7b@q4_k_m", "Chat-7B-Q4_K_M"}


def test_the_cache_of_llama_cpp_is_named_by_its_manifests(tmp_path):
    write(tmp_path / "o_r_m-Q8_0.gguf"), write(tmp_path / "o_r_mmproj-F16.gguf"), write(tmp_path / "x_y_z.gguf")
    write(
        tmp_path / "manifest=o=r=Q8_0.json", b'{"ggufFile": {"rfilename": "m-Q8_0.gguf"}, "mmprojFile": {"rfilename": "mmproj-F16.gguf"}}'
    )
    write(tmp_path / "manifest=x=y=latest.json", b"{")
    assert {name: spec.mmproj for name, spec in names(tmp_path).items()} == {"o/r:Q8_0": "o_r_mmproj-F16.gguf", "x_y_z": ""}


def test_a_gguf_file_needs_no_extension(tmp_path):
    write(tmp_path / "llama-3.1-8b"), write(tmp_path / "README", b"text"), write(tmp_path / "copy.gguf.bak")
    os.mkfifo(tmp_path / "pipe")
    assert names(tmp_path).keys() == names(tmp_path / "llama-3.1-8b").keys() == {"llama-3.1-8b"}


def test_a_file_follows_its_folders_and_keeps_the_built_in_models(tmp_path):
    write(tmp_path / "one/a.gguf")
    file = CatalogueFile(write(tmp_path / "models.toml", b'folders = ["one", "two"]'), "V")
    assert {"a", "smollm2-135m"} <= set(file.catalogue.names)
    assert not file.has_changed()
    in_ollama(tmp_path / "two", "registry.ollama.ai/library/b/latest", model=b"GGUF1")
    assert [file.has_changed(), file.has_changed()] == [False, True]
    assert file.read()[1].added == ("b:latest",)


def test_two_stores_with_one_name_keep_their_other_names(tmp_path):
    for store, name in (("a", "llama"), ("b", "llama"), ("b", "mine")):
        in_ollama(tmp_path / store, f"registry.ollama.ai/library/{name}/latest", model=b"GGUF1", system=name.encode())
    catalogue = CatalogueFile(write(tmp_path / "models.toml", b'folders = ["a", "b"]'), "V").catalogue
    assert [catalogue.get(name).request_for(name).system for name in ("llama", "mine", "mine:latest")] == ["llama", "mine", "mine"]


LIBRARY = "registry.ollama.ai/library"


def blob(store, value):
    content = json.dumps(value).encode()
    return write(store / "blobs" / f"sha256-{hashlib.sha256(content).hexdigest()}", content)


def in_new_ollama(store, name, manifest):
    link = store / "manifests-v2/ollama.com/library" / name / "latest"
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(f"../../../../blobs/{blob(store, manifest).name}")


def manifest_of(store, weights):
    file = in_ollama(store, "scratch/a/b/c", model=weights)
    manifest = json.loads(file.read_text())
    file.unlink()
    return manifest


def weights_of(store):
    return {name: Path(spec.source.removeprefix("path:")).read_bytes() for name, spec in names(store).items()}


def test_ollamas_new_layout_wins_and_a_list_gives_the_file_for_llama_cpp(tmp_path):
    in_new_ollama(tmp_path, "mine", manifest_of(tmp_path, b"GGUF-mine"))
    in_ollama(tmp_path, f"{LIBRARY}/old/latest", model=b"GGUF-old")
    in_ollama(tmp_path, f"{LIBRARY}/gemma/latest", model=b"GGUF-original")
    in_ollama(tmp_path, f"{LIBRARY}/llamacpp/{'a' * 64}", model=b"GGUF-converted")
    children = [
        {"runner": "mlx", "format": "safetensors", "digest": f"sha256:{'0' * 64}"},
        {"runner": "ggml", "format": "gguf", **manifest_of(tmp_path, b"GGUF-original")},
        {"runner": "llamacpp", "format": "gguf", "digest": blob(tmp_path, manifest_of(tmp_path, b"GGUF-converted")).name.replace("-", ":")},
    ]
    in_new_ollama(tmp_path, "gemma", {"manifests": children})
    in_new_ollama(tmp_path, "apple", {"manifests": children[:1]})
    assert weights_of(tmp_path) == {"mine:latest": b"GGUF-mine", "old:latest": b"GGUF-old", "gemma:latest": b"GGUF-converted"}
    assert [path.parent.name for path in find_models(tmp_path).skipped] == ["apple"]
    file = CatalogueFile(tmp_path, "V")
    in_new_ollama(tmp_path, "mine", manifest_of(tmp_path, b"GGUF-new"))
    assert [file.has_changed(), file.has_changed()] == [False, True]


@pytest.mark.parametrize(
    "header",
    [
        {"tensors": ["v.blk.0.attn_q.weight"]},
        {"architecture": "gptoss"},
        {"architecture": "gemma3", "keys": {".attention.layer_norm_rms_epsilon": 1, ".rope.local.freq_base": 1}},
        {"architecture": "qwen35", "tensors": ["mtp.fc.weight"]},
        {"architecture": "qwen3vl"},
        {"architecture": "qwen3next", "tensors": ["blk.0.ssm_dt"]},
        {"architecture": "lfm2", "tensors": ["output_norm.weight"]},
        {"architecture": "bert", "keys": {"tokenizer.ggml.precompiled_charsmap": ["A"]}},
        {"tokens": 128_256},
    ],
    ids=str,
)
def test_a_file_that_only_ollama_can_run_is_left_out_with_the_way_forward(tmp_path, header):
    in_ollama(tmp_path / "s", f"{LIBRARY}/m/latest", model=write_header(tmp_path / "m", **header), template=b"[INST] {{ .Prompt }}")
    found = find_models(tmp_path / "s")
    assert not found.specs
    assert ["--adopt" in why and "roost pull" in why for why in found.skipped.values()] == [True]


def test_a_model_whose_only_template_is_ollamas_is_served_for_plain_prompts(tmp_path):
    in_ollama(tmp_path / "s", f"{LIBRARY}/m/latest", model=write_header(tmp_path / "m", template=""), template=b"[INST] {{ .Prompt }}")
    found = find_models(tmp_path / "s")
    assert ([spec.name for spec in found.specs], [setting for _, setting, _ in found.unapplied]) == (["m:latest"], ["TEMPLATE"])


FILE_TEMPLATE = "{% for m in messages %}<|im_start|>{{ m.role }} {{ m.content }}<|im_end|>{% endfor %}<|im_start|>assistant"
STOCK_TEMPLATE = (
    b"{{ if .Suffix }}<|fim_prefix|>{{ .Prompt }}{{ else }}{{ if .Tools }}Call a function if {{ if .System }}that{{ end }} helps.{{ end }}"
    b"{{ range .Messages }}<|im_start|>{{ .Role }} {{ .Content }}<|im_end|>{{ end }}<|im_start|>assistant{{ end }}"
)


@pytest.mark.parametrize(
    ("template", "inherited", "has_original", "is_served"),
    [
        (STOCK_TEMPLATE, (), False, True),
        (STOCK_TEMPLATE, ("model",), False, True),
        (STOCK_TEMPLATE, ("model", "template"), True, True),
        (STOCK_TEMPLATE + b" <think></think>", ("model",), True, False),
        (b"{{ .Prompt }}", ("model",), True, False),
        (b"Answer in French. " + STOCK_TEMPLATE, ("model",), False, False),
        (b"[INST] {{ .Prompt }} [/INST]", (), False, False),
    ],
    ids=["pulled", "imported", "inherited", "edited", "emptied", "with an instruction", "another format"],
)
def test_a_model_whose_template_was_changed_is_left_out_with_the_way_forward(tmp_path, template, inherited, has_original, is_served):
    store, model = tmp_path / "s", write_header(tmp_path / "m", template=FILE_TEMPLATE)
    if has_original:
        in_ollama(store, f"{LIBRARY}/base/latest", model=model, template=STOCK_TEMPLATE)
    in_ollama(store, f"{LIBRARY}/m/latest", inherited, model=model, template=template)
    found = find_models(store)
    served = {name for spec in found.specs for name in (spec.name, *spec.other_names)}
    assert ("base:latest" in served, "m:latest" in served) == (has_original, is_served)
    assert ["TEMPLATE" in why and "--adopt" in why for why in found.skipped.values()] == [True] * (not is_served)


def test_a_model_that_keeps_the_template_of_a_pulled_one_is_served_like_that(tmp_path):
    store, model = tmp_path / "s", write_header(tmp_path / "m", template=FILE_TEMPLATE)
    template = b"Knowledge cutoff: 2024. " + STOCK_TEMPLATE
    in_ollama(store, f"{LIBRARY}/base/latest", model=model, template=template)
    in_ollama(store, f"{LIBRARY}/m/latest", ("model", "template"), model=model, template=template, system=b"Be brief.")
    [spec] = find_models(store).specs
    assert {"base:latest", "m:latest"} <= {spec.name, *spec.other_names}


def test_stock_files_in_ollamas_store_are_served_unless_their_projector_is_not(tmp_path):
    store, file = tmp_path / "s", tmp_path / "m"
    in_ollama(store, f"{LIBRARY}/qwen/latest", model=write_header(file, "qwen3"), template=b"{{ .Messages }}")
    in_ollama(store, f"{LIBRARY}/base/latest", model=write_header(file, template=""), template=b"{{ .Prompt }}")
    in_ollama(store, f"{LIBRARY}/embed/latest", model=write_header(file, "bert", {".pooling_type": 1}, template=""))
    in_ollama(store, f"{LIBRARY}/sees/latest", model=write_header(file), projector=write_projector_header(file, 8))
    in_ollama(store, f"{LIBRARY}/llava/latest", model=write_header(file), projector=write_header(file, "clip", tokens=0))
    assert names(store).keys() == {"qwen:latest", "base:latest", "embed:latest", "sees:latest"}


def test_a_modelfile_is_taken_by_meaning_and_the_rest_is_named(tmp_path):
    messages = [{"role": "system", "content": "Two"}, {"role": "user", "content": "Pet?"}, {"role": "assistant", "content": "Tiger"}]
    params = {"repeat_last_n": -1, "num_predict": -2, "top_k": "many", "num_gpu": 3}
    layers = {
        "system": b"One",
        "messages": json.dumps(messages).encode(),
        "params": json.dumps(params).encode(),
        "template": b"{{ .Messages }}",
    }
    in_ollama(tmp_path, f"{LIBRARY}/m/latest", model=b"GGUF1", **layers)
    found = find_models(tmp_path)
    request = found.specs[0].request
    assert request.defaults == {"repeat_last_n": WHOLE_CONTEXT}
    taught = [("user", "Pet?"), ("assistant", "Tiger")]
    for chat, system in (([("user", "Hi")], "One\n\nTwo"), ([("system", "Own"), ("user", "Hi")], "Own")):
        assert request.with_opening(chat, lambda each: each[0], lambda *each: each) == [("system", system), *taught, ("user", "Hi")]
    [(_, _, note, _)] = lines_of(warnings_of(found, tmp_path))
    assert all(name in note for name in ("TEMPLATE", "top_k", "num_gpu", "m:latest"))


def test_the_oldest_name_stays_the_models_own(tmp_path):
    def add(name):
        time.sleep(0.02)  # file times are coarse
        in_ollama(tmp_path, f"{LIBRARY}/{name}/latest", model=b"GGUF1")

    for name in ("m", "a", "m", "b"):
        add(name)
        assert names(tmp_path).keys() == {"m:latest"}
    in_ollama(tmp_path, f"{LIBRARY}/m/other", model=b"GGUF2")
    assert "m:latest" in names(tmp_path) or created_ns(tmp_path) is None


def test_messages_beyond_the_limit_are_named_and_cost_no_model(tmp_path):
    messages = json.dumps([{"role": "user", "content": "x" * 120_000}]).encode()
    in_ollama(tmp_path, f"{LIBRARY}/m/latest", model=b"GGUF1", system=b"Arr", messages=messages)
    found = find_models(tmp_path)
    assert [(spec.request.system, spec.request.messages) for spec in found.specs] == [("Arr", ())]
    assert "MESSAGE" in str(found.unapplied)


def test_a_hub_caches_shared_file_is_listed_once_also_under_the_tag_of_llama_cpp(tmp_path):
    root = tmp_path / "models--o--r-GGUF"
    for folder in (root / "blobs", root / "snapshots/a"):
        folder.mkdir(parents=True)
    (root / "blobs" / ("1" * 64)).symlink_to(write(tmp_path / "blobs/22" / ("2" * 64)))
    (root / "snapshots/a/m-UD-Q4_K_XL.gguf").symlink_to(f"../../blobs/{'1' * 64}")
    [found] = names(tmp_path).values()
    assert found.name == "o/r-GGUF:UD-Q4_K_XL"
    assert {"o/r-GGUF:Q4_K_XL", "o/r-GGUF:m-UD-Q4_K_XL"} <= set(found.aliases)


def test_lm_studios_moved_folder_is_found_and_named(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    write(tmp_path / ".lmstudio/settings.json", json.dumps({"downloadsFolder": str(tmp_path / "disk")}).encode())
    write(tmp_path / "disk/maker/Chat-7B-GGUF/Chat-7B-Q4_K_M.gguf")
    assert [list(names(store.folder)) for store in usual_stores({}) if store.folder.exists()] == [["chat-7b"]]


def test_only_a_missing_store_that_the_user_has_chosen_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "disk"))
    with capture_logs() as events:
        CatalogueFile(write(tmp_path / "models.toml", b'folders = ["disk", "~/.lmstudio/models"]'), "V", worker="w")
    assert [each["file"] for each in events] == [str(tmp_path / "disk")]


def test_a_files_role_comes_from_its_header_and_not_from_its_name(tmp_path):
    shape = {".embedding_length": 8, ".block_count": 2}
    for name in ("seer-Q4_K_M", "Compact"):
        write_header(tmp_path / f"{name}.gguf", keys=shape)
    write_header(tmp_path / "mtp-imatrix.gguf", keys={".embedding_length": 16, ".nextn_predict_layers": 1})
    write_projector_header(tmp_path / "F16.gguf", 8)
    write_header(tmp_path / "a.gguf", keys=shape | {".nextn_predict_layers": 1}, tensors=["blk.1.nextn.eh_proj.weight"])
    write_header(tmp_path / "b.gguf", "gemma4-assistant")
    write_header(tmp_path / "c.gguf", keys={"general.type": "imatrix"}, tokens=0)
    write_header(tmp_path / "lora.gguf", keys={"general.type": "adapter"}, tokens=0)
    write_header(tmp_path / "picture.gguf", "flux", tokens=0)
    found = find_models(tmp_path)
    assert {spec.name: spec.mmproj for spec in found.specs} == {"seer-Q4_K_M": "F16.gguf", "Compact": "F16.gguf", "mtp-imatrix": ""}
    assert set(map(str, found.skipped)) == {"lora.gguf", "picture.gguf"}


def test_of_two_models_that_a_projector_fits_it_goes_to_the_one_with_its_name(tmp_path):
    write_header(tmp_path / "one.gguf", "qwen3", {".embedding_length": 8, "general.name": "Text"})
    write_header(tmp_path / "two.gguf", "qwen2", {".embedding_length": 8, "general.name": "Seer"})
    write_projector_header(tmp_path / "mmproj-F16.gguf", 8, {"general.name": "Seer"})
    assert {name: spec.mmproj for name, spec in names(tmp_path).items()} == {"one": "", "two": "mmproj-F16.gguf"}


@pytest.mark.parametrize(
    ("architecture", "width", "projector"),
    [("future", 16, "mmproj-seer-F16"), ("future", 16, "mmproj-F16"), ("llama", 8, "mmproj-seer-F16")],
)
def test_a_text_model_does_not_get_its_neighbours_projector(tmp_path, architecture, width, projector):
    pytest.importorskip("xllamacpp")
    write_header(tmp_path / "sub/text.gguf", keys={".embedding_length": 8})
    write_header(tmp_path / "sub/seer.gguf", architecture, {".embedding_length": width})
    write_projector_header(tmp_path / f"sub/{projector}.gguf", width)
    assert names(tmp_path)["text"].mmproj == ""


def test_a_later_scan_names_only_the_new_models_settings_and_skipped_models_have_their_reason(tmp_path):
    in_ollama(tmp_path, f"{LIBRARY}/old/latest", model=b"GGUF1", template=b"{{ .Messages }}")
    before = warnings_of(find_models(tmp_path), tmp_path)
    in_ollama(tmp_path, f"{LIBRARY}/new/latest", model=b"GGUF2", template=b"{{ .Messages }}")
    [line] = lines_of(warnings_of(find_models(tmp_path), tmp_path) - before)
    assert "new:latest" in line.why
    assert "old:latest" not in line.why
    in_ollama(tmp_path, f"{LIBRARY}/Tuned/latest", model=b"GGUF3", adapter=b"GGUF4")
    assert reasons_by_name(warnings_of(find_models(tmp_path), tmp_path)).keys() == {"tuned", "tuned:latest"}
