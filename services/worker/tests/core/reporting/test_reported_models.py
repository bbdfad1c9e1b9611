"""The list of models that a worker reports is cached by entry, and built while the catalogue may change."""

from dataclasses import replace

from roost.cluster.catalogue import Catalogue, LiveCatalogue, ModelSpec
from roost.cluster.models.groups import ModelGroup
from roost.cluster.worker_state import CatalogueModel
from roost.worker.core.tiers import ModelFiles, Tiers

A, B, C = (ModelSpec(name, "openai", f"http://127.0.0.1:1/v1#{name}", context_tokens=0) for name in "abc")


def test_an_entry_follows_its_spec_its_load_time_and_its_servers_context() -> None:
    catalogue = LiveCatalogue([A])

    def reported(load_s: float) -> list[tuple[float, int]]:
        return [(each.load_time_s, each.context_tokens) for each in catalogue.as_reported(lambda _: load_s)]

    assert [reported(1.0), reported(2.0)] == [[(1.0, 0)], [(2.0, 0)]]
    for tokens in (4096, 8192):
        catalogue.set_server_context(A, tokens)
        assert reported(2.0) == [(2.0, tokens)]
    catalogue.put(replace(A, source=B.source))
    assert reported(2.0) == [(2.0, 0)]


def test_a_download_size_follows_the_files_and_the_entry() -> None:
    tiers, entry = Tiers(), CatalogueModel("a", "llamacpp", 10)
    for size_bytes in (5, 7):
        tiers.set_files({"a": ModelFiles(is_on_disk=False, size_bytes=size_bytes)})
        assert list(tiers.with_download_sizes([entry])) == [replace(entry, download_bytes=size_bytes)]
    larger = replace(entry, size_bytes=20)
    assert list(tiers.with_download_sizes([larger])) == [replace(larger, download_bytes=7)]
    tiers.set_files({"a": None})
    assert list(tiers.with_download_sizes([larger])) == [larger]


def test_models_may_be_removed_or_become_groups_while_the_list_is_built() -> None:
    catalogue = LiveCatalogue([A, B, C])
    entries = catalogue.as_reported(lambda name: float(catalogue.get(name).size_bytes))
    first = next(entries)
    catalogue.remove("a")
    catalogue.remove("b")
    catalogue.set_names(Catalogue([C], {"a": ModelGroup(("c",))}))
    assert [each.name for each in catalogue.with_groups((first, *entries))] == ["a", "c"]
