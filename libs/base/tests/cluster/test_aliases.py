"""Model aliases in a catalogue, across the catalogues of a cluster, and in requests."""

import json
import random

import pytest

from roost.cluster.catalogue import CatalogueError, CatalogueModel, LiveCatalogue, parse_catalogue
from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import UnknownModel
from roost.cluster.models.builtin_models import builtin_catalogue
from roost.cluster.models.known_models import KnownModels
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import ModelPhase, ModelStatus, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.inputs import Reported
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.recording.catalogue_json import catalogue_from_json, catalogue_to_json

ENTRY = 'source = "path:x.gguf"\n'
LLAMA = CatalogueModel("llama-3.1-8b", "llama-server", 5, aliases=("llama3", "chat"))


def test_a_model_is_found_by_its_aliases() -> None:
    catalogue = parse_catalogue(f'[models.long-name]\n{ENTRY}aliases = ["short", "chat"]', "models.toml")
    assert {catalogue.get(name).name for name in ("long-name", "short", "chat")} == {"long-name"}
    assert catalogue.catalogue_models() == ()  # its file is not here
    assert catalogue.get("short").to_catalogue_model().aliases == ("short", "chat")


def test_composed_and_decomposed_accents_are_equivalent() -> None:
    for written, scheduled in (("caf\u00e9", "cafe\u0301"), ("cafe\u0301", "caf\u00e9")):
        catalogue = parse_catalogue(f'[models."{written}"]\n{ENTRY}', "models.toml")
        assert catalogue.get(scheduled).name == written
        with pytest.raises(UnknownModel) as unknown:
            catalogue.get("cafe")
        assert len(unknown.value.nearest) == 1  # and not twice what looks the same


@pytest.mark.parametrize(
    ("text", "error_text"),
    [
        (f'[models.a]\n{ENTRY}[models.b]\n{ENTRY}aliases = ["a"]', "line 5: models.b.aliases: has 'a', .*name"),
        (
            f'[models.a]\n{ENTRY}aliases = ["x"]\n[models.b]\n{ENTRY}aliases = ["x"]',
            "line 6: models.b.aliases: has 'x', .*alias of a\\b",
        ),
        (f'[models.a]\n{ENTRY}aliases = ["x", "x"]', "line 3: models.a.aliases: has 'x', .*alias of a\\b"),
        (f"[models.a]\n{ENTRY}aliases = 5", "line 3: models.a.aliases: must be a list"),
        (f'[models.a]\n{ENTRY}aliases = [""]', "line 3: models.a.aliases: is empty"),
        (f"[models.a]\n{ENTRY}aliases = {[str(n) for n in range(33)]}", "line 3: models.a.aliases: has 33 entries; at most 32"),
    ],
)
def test_a_bad_alias_is_reported_with_its_key_and_line(text: str, error_text: str) -> None:
    with pytest.raises(CatalogueError, match=error_text):
        parse_catalogue(text, "models.toml")


def test_a_removed_model_that_is_still_in_use_releases_its_aliases() -> None:
    live = LiveCatalogue(parse_catalogue(f'[models.old]\n{ENTRY}aliases = ["chat"]', "models.toml"))
    entries = parse_catalogue(f'[models.new]\n{ENTRY}aliases = ["chat"]', "models.toml")
    live.put(entries.get("new"))
    live.set_names(entries)
    assert (live.get("chat").name, live.get("old").name) == ("new", "old")


def test_a_model_name_takes_precedence_over_an_alias_in_any_catalogue() -> None:
    view = ClusterView(catalogue=[LLAMA])
    assert view.resolve_alias("llama3") == "llama-3.1-8b"
    view.apply(WorkerState("w", epoch=1, models={"llama3": ModelStatus("llama3", ModelPhase.READY)}), 0.0, is_streamed=True)
    assert view.resolve_alias("llama3") == "llama3"
    with pytest.raises(UnknownModel, match="did you mean chat"):
        view.check_known("chatt")


def test_a_request_by_alias_is_served_even_if_the_model_was_not_known_yet() -> None:
    decider = Decider(ClusterView(), SchedulerConfig("c", "expected-wait"), rng=random.Random(1))
    waits = decider.schedule(PlacementRequest("r", "llama3", may_queue=True), 0.0)
    assert isinstance(waits, Ticket)
    ready = {LLAMA.name: ModelStatus(LLAMA.name, ModelPhase.READY, 5)}
    state = WorkerState("w", ready, epoch=1, sequence=1, memory_capacity_bytes=9, slots=2, catalogue=(LLAMA,))
    decider.handle_event(Reported(state, is_streamed=True, stream=1), 0.1)
    (answered,) = (effect for effect in decider.effects() if isinstance(effect, ResultEffect))
    scheduled, previewed = decider.schedule(PlacementRequest("r2", "chat"), 0.2), decider.preview(PlacementRequest("r3", "llama3"), 0.3)
    assert [each.worker_id for each in (answered.result, scheduled, previewed) if isinstance(each, Decision)] == ["w"] * 3


def test_a_recording_keeps_aliases() -> None:
    catalogue = (LLAMA, CatalogueModel("phi-2", "simulated", 5))
    assert catalogue_from_json(json.loads(json.dumps(catalogue_to_json(catalogue)))) == catalogue


def test_built_in_models_that_no_worker_serves_are_not_listed_and_hide_no_adopted_model() -> None:
    known = KnownModels(builtin_catalogue().catalogue_models())
    names = ("HuggingFaceTB/SmolLM2-135M-Instruct", "gemma-3-270m")  # a built-in alias and a built-in name
    adopted = tuple(CatalogueModel(name, "openai", 0, context_tokens=4096) for name in names)
    shared = known.share(adopted, None)
    assert tuple(known.union().values()) == adopted
    assert [known.resolve_alias(name) for name in names] == list(names)
    known.share(builtin_catalogue().catalogue_models(), None)
    assert known.union()["smollm2-135m"].aliases == ("smollm2",)
    known.release(shared)
    assert names[0] in known.union()["smollm2-135m"].aliases


def test_the_default_list_of_an_older_worker_still_hides_its_simulated_models() -> None:
    known = KnownModels()
    known.share(tuple(model for model in builtin_catalogue().catalogue_models() if model.name != "smollm2-135m-instruct"), None)
    assert "smollm2-135m" in known.union()
    assert not any(model.is_simulated for model in known.union().values())
