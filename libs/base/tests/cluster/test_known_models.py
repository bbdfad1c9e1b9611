"""The names that a scheduler knows while its workers' catalogues differ."""

from roost.cluster.models.known_models import KnownModels
from roost.cluster.worker_state import CatalogueModel


def test_a_worker_that_lags_behind_a_change_does_not_hide_a_new_alias():
    known, old = KnownModels(), (CatalogueModel("m", "llama-server", 1),)
    known.share(old, None)
    changed = known.share((CatalogueModel("m", "llama-server", 1, aliases=("new",)),), None)
    assert known.resolve_alias("new") == "m"
    known.share(old, changed)
    assert known.resolve_alias("new") == "new"
