"""Options of multi-token prediction that llama.cpp would ignore or abort on are rejected with the entry."""

import pytest

from roost.cluster.catalogue import CatalogueError, parse_catalogue


def parse(options):
    return parse_catalogue(f'[models.m]\nsource = "path:/m.gguf"\noptions = {{ speculative = "draft-mtp", {options} }}', "models.toml")


@pytest.mark.parametrize("options", ["batch_tokens = 4", "batch_tokens = 32, draft_tokens = 31"])
def test_options_that_conflict_with_the_head_are_rejected(options):
    with pytest.raises(CatalogueError, match=options.split()[0]):
        parse(options)


def test_a_batch_that_holds_a_draft_is_accepted():
    assert parse("batch_tokens = 32, draft_tokens = 30").get("m").options["draft_tokens"] == 30
