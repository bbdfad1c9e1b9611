"""Validate the storage part of a worker's report: its models on disk or in sleep mode, and its download speeds."""

from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.models.tiers import FetchRates, StoredModel
from roost.cluster.names import check_model_name
from roost.cluster.sizes import MAX_SIZE_BYTES

MIN_BYTES_PER_S: Final = 1e-3  # schedulers divide sizes by a speed, and the result must stay finite
MAX_WAKE_S: Final = 1e9


def check_stored(name: str, model: StoredModel) -> StoredModel:
    """Validate the name and sizes that a worker reports for a model on disk or in sleep mode, and return `model`. Raises InvalidField."""
    check_model_name(name, "storage.models.name")
    sizes = model.size_bytes, model.done_bytes, model.sleeper.file_bytes
    if min(sizes) < 0 or max(sizes) > MAX_SIZE_BYTES:
        raise InvalidField("storage.models", f"sizes must be 0 to {MAX_SIZE_BYTES} bytes (model {name})")
    if not 0 <= model.sleeper.wake_s <= MAX_WAKE_S:  # also rejects NaN
        raise InvalidField("storage.models", f"a wake time must be 0 to {MAX_WAKE_S:g} s (model {name})")
    return model


def check_rates(rates: FetchRates) -> FetchRates:
    """Return the download speeds if both are positive and finite. Raises InvalidField."""
    for rate in rates:
        if not MIN_BYTES_PER_S <= rate <= MAX_SIZE_BYTES:  # also rejects NaN
            raise InvalidField("storage.fetch_rates", f"must be {MIN_BYTES_PER_S:g} to {MAX_SIZE_BYTES} bytes per second (got {rate})")
    return rates
