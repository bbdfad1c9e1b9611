import json
from dataclasses import replace
from pathlib import PurePath

import pytest

from roost.cluster.catalogue import Catalogue, CatalogueError, parse_catalogue
from roost.cluster.config_entries import MODEL, ConfigEntry
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.models.differences import differences
from roost.cluster.models.distribution import overlay
from roost.cluster.models.gguf_names import file_spec
from roost.cluster.models.listing import shown_names
from roost.cluster.models.overrides import SET, settings_of, with_override
from roost.cluster.models.request_settings import ModelVariant, RequestSettings
from roost.cluster.models.toml_entries import read_model
from roost.cluster.names import spelled
from roost.cluster.worker_state import CatalogueModel

PIRATE = RequestSettings({"top_k": 3}, system="Arr", messages=(("user", "Ahoy"),))
FOUND = replace(
    file_spec("smol", PurePath("/blobs/sha256-1"), 100, "sha256-2"), variants=(ModelVariant("Pirate:latest", PIRATE, ("Pirate",)),)
)
ADOPTED = replace(read_model("remote", {"source": "http://127.0.0.1:1/v1"}), is_found=True)


def entry(name, **settings):
    return ConfigEntry(MODEL, name, json.dumps(settings))


@pytest.mark.parametrize("spec", [FOUND, ADOPTED, *builtin_catalogue()], ids=lambda spec: spec.name)
def test_a_setting_changes_nothing_else_and_a_live_one_needs_no_restart(spec):
    changed = with_override(spec, spec.name, {"idle_unload_s": "5m"}, SET)
    assert changed == replace(spec, idle_unload_s=300)
    assert (differences(spec, changed), changed.is_found, changed.is_builtin) == ([], spec.is_found, spec.is_builtin)


def test_the_size_of_a_found_file_needs_no_restart_but_a_stated_one_does():
    assert not differences(FOUND, replace(FOUND, size_bytes=2 * FOUND.size_bytes))
    stated = with_override(FOUND, FOUND.name, {"size": "9GB"}, SET)
    assert [each.key for each in (*differences(FOUND, stated), *differences(stated, FOUND))] == ["size", "size"]


def test_under_a_variants_name_the_request_is_the_variants_and_the_rest_is_shared():
    changed = with_override(FOUND, "Pirate", {"request": {"defaults": {"seed": 1}}, "aliases": "arr", "gpus": 0}, SET)
    assert changed.request_for("arr") == replace(PIRATE, defaults={"top_k": 3, "seed": 1})
    assert (changed.request_for("smol"), changed.gpus, changed.mmproj) == (RequestSettings(), 0, "sha256-2")
    origins = {key: origin for key, _, origin in settings_of(changed, "Pirate", "found")}
    assert (origins["request.defaults.seed"], origins["gpus"], origins["request.defaults.top_k"]) == (SET, SET, "found")


def test_a_table_for_a_found_variant_keeps_the_rest_of_that_variant():
    changed = with_override(FOUND, "smol", {"variants": {"Pirate": {"forced": {"seed": 1}}, "new": {"system": "Hi"}}}, SET)
    assert (changed.request_for("Pirate"), changed.request_for("new").system) == (replace(PIRATE, forced={"seed": 1}), "Hi")


@pytest.mark.parametrize(
    ("override", "field"),
    [
        (entry("absent", gpus=0), "source"),
        (entry("written", gpus=0), "name"),
        (entry("smol", options={"draft": "/other.gguf"}), "options.draft"),
        (entry("smol", options={"mmproj": "../other.gguf"}), "options.mmproj"),
        (entry("remote", options={"api_key_env": "SECRET"}), "options.api_key_env"),
        (entry("smol", aliases=["written"]), "aliases"),
        (entry("smol", idel=3), "idel"),
    ],
)
def test_a_refused_override_leaves_every_model_as_it_was(override, field):
    own = Catalogue([FOUND, ADOPTED, read_model("written", {"source": "path:w.gguf"})])
    catalogue, refusals = overlay(own, [override], is_builtin=False)
    assert (list(catalogue), refusals[override.name].field) == (list(own), field)


def test_a_name_that_another_model_has_taken_costs_no_other_setting():
    own = Catalogue([FOUND, ADOPTED])
    catalogue, refusals = overlay(own, [entry("smol", aliases=["remote", "free"], gpus=0)], is_builtin=False)
    assert (catalogue.get("free").gpus, catalogue.get("remote").name, list(refusals)) == (0, "remote", ["smol"])
    assert shown_names(catalogue.get("smol").to_catalogue_model()) == ["smol", "free"]


def test_a_variant_can_be_changed_before_the_override_that_defines_it():
    entries = [entry("new", request={"system": "later"}), entry("smol", variants={"new": {"system": "first"}})]
    catalogue, refusals = overlay(Catalogue([FOUND]), entries, is_builtin=False)
    assert (catalogue.get("new").request_for("new").system, refusals) == ("later", {})


def test_an_override_does_not_take_the_name_of_a_built_in_model():
    catalogue, refusals = overlay(builtin_catalogue(), [entry("smollm2-135m-instruct", min_copies=1)], is_builtin=True)
    assert (catalogue.get("smollm2-135m-instruct").copies.at_least, refusals) == (1, {})


def test_a_file_has_overrides_only_beside_folders_and_their_mistakes_name_the_line():
    assert parse_catalogue('folders = ["m"]\n[models."smol:135m"]\ngpus = 0', "f").overrides == {"smol:135m": {"gpus": 0}}
    for text, line in (
        ("[models.a]\ngpus = 0", 1),
        ('folders = ["m"]\n[models.a]\ngpsu = 0', 3),
        ('folders = ["m"]\n[models.q2.5]\ngpus = 0', 2),
    ):
        with pytest.raises(CatalogueError) as raised:
            parse_catalogue(text, "f")
        assert raised.value.line == line


def test_another_case_counts_only_if_it_leads_to_one_model():
    owners = {"Chat": "Chat", "CHAT": "CHAT", "Pirate": "p", "PIRATE": "p"}
    assert [spelled(name, owners) for name in ("chat", "CHAT", "pirate", "other")] == ["chat", "CHAT", "Pirate", "other"]


def test_a_listing_has_an_operators_aliases_but_no_spellings():
    aliases = ("hf.co/o/r:Q8_0", "hf:o/r:Q8_0", "o/r", "hf.co/o/r", "hf:o/r", "gpt-4o")
    assert shown_names(CatalogueModel("o/r:Q8_0", "llama-server", 1, aliases=aliases)) == ["o/r:Q8_0", "gpt-4o"]
    assert shown_names(CatalogueModel("o/r:Q8_0", "llama-server", 1, aliases=("r-Q8_0",), is_found=True)) == ["o/r:Q8_0"]
