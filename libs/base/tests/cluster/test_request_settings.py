from dataclasses import replace
from types import SimpleNamespace

import pytest

from roost.cluster.catalogue import CatalogueError, parse_catalogue
from roost.cluster.errors import UnknownModel
from roost.cluster.models.builtin_models import builtin_catalogue, simulated_names
from roost.cluster.models.differences import differences
from roost.cluster.models.known_models import KnownModels
from roost.cluster.models.listing import listed
from roost.cluster.models.request_settings import RequestSettings

ENTRY = '[models.m]\nsource = "path:m.gguf"\nsize = "1MB"\n'


def applied(request, **settings):
    return {name: value for name, value in (request | RequestSettings(**settings).changes(request.get)).items() if value is not None}


def test_defaults_yield_to_the_request_and_forced_values_do_not():
    request = {"temperature": 0, "top_k": 5, "seed": 1, "kwargs": {"a": 1, "b": 1, "c": 1}}
    defaults = {"temperature": 1, "top_k": 9, "top_p": 0.5, "kwargs": {"a": 2, "d": 2}}
    found = applied(request, defaults=defaults, forced={"seed": 7, "kwargs": {"b": False}}, removed=("top_k", "kwargs.c"))
    assert found == {"temperature": 0, "top_k": 9, "top_p": 0.5, "seed": 7, "kwargs": {"a": 1, "b": False, "d": 2}}


def test_the_output_limit_is_one_setting_under_all_its_names():
    assert applied({"max_completion_tokens": 9}, defaults={"max_tokens": 3}) == {"max_completion_tokens": 9}
    assert applied({"n_predict": 9}, forced={"max_tokens": 3}) == {"max_tokens": 3}
    assert applied({"n_predict": 9}, removed=("max_tokens",)) == {}


@pytest.mark.parametrize(
    ("lines", "key"),
    [
        ("request.temperature = 1", "request.temperature"),
        ('request.forced.model = "x"', "request.forced"),
        ('request.removed = ["stream"]', "request.removed"),
        ('request.defaults.temperature = "hot"', "request.defaults.temperature"),
        ("request.defaults.when = 2026-01-01", "request"),
        ("variants.m = {}", "variants"),
        ('aliases = ["a"]\nvariants.a = {}', "aliases"),
        ("variants.a.forced = 3", "variants.a.forced"),
        ('folders = ["x"]', "folders"),
    ],
)
def test_a_mistake_is_reported_with_its_key(lines, key):
    with pytest.raises(CatalogueError, match=f"models.m.{key}:"):
        parse_catalogue(f"{ENTRY}{lines}\n", "f")


def test_a_variant_is_routed_by_its_model_and_changes_without_a_restart():
    plain = parse_catalogue(ENTRY, "f").get("m")
    catalogue = parse_catalogue(f'{ENTRY}request.system = "x"\nvariants.a = {{ forced.seed = 1, aliases = ["z"] }}\n', "f")
    assert [(each.name, each.base, each.aliases) for each in catalogue.as_reported(lambda _: 0)] == [("a", "m", ("z",)), ("m", "", ())]
    assert catalogue.get("z").request_for("z") == RequestSettings(forced={"seed": 1})
    assert differences(plain, catalogue.get("m")) == []


def test_own_models_hide_the_built_in_ones_unless_they_cannot_run():
    own, builtin = parse_catalogue(ENTRY, "f").catalogue_models()[0], builtin_catalogue().get("smollm2").to_catalogue_model()

    def names(*models, loaded=()):
        return [each.model.name for each in listed([SimpleNamespace(model=each, ready_on=each in loaded) for each in models])]

    assert names(builtin, own) == ["m"]
    assert names(builtin, own, loaded=[builtin]) == [builtin.name, "m"]
    assert names(builtin, replace(own, cannot_run=True)) == [builtin.name]


@pytest.mark.parametrize("check", [builtin_catalogue().get, KnownModels(builtin_catalogue().catalogue_models()).check])
def test_an_unknown_name_never_suggests_a_simulated_model(check):
    for name in simulated_names():
        with pytest.raises(UnknownModel, match="roost pull") as raised:
            check(f"{name}x")
        assert simulated_names().isdisjoint(raised.value.nearest)


@pytest.mark.parametrize(("name", "first"), [("smollm2-135m-instuct", ("smollm2-135m-instruct",)), ("smollm3", ())])
def test_a_hidden_built_in_model_is_suggested_only_for_a_typo(name, first):
    entry = ENTRY.replace("models.m", 'models."qwen2.5-7b-instruct"')  # a little like the typo
    known = KnownModels([*builtin_catalogue().catalogue_models(), *parse_catalogue(entry, "f").catalogue_models()])
    with pytest.raises(UnknownModel) as raised:
        known.check(name)
    assert raised.value.nearest[:1] == first
