"""Deprecated alias of `roost.worker.store.model_store`."""

from roost.worker.store.model_store import ModelStore, prepare_models

__all__ = ["ModelStore", "prepare_models"]
