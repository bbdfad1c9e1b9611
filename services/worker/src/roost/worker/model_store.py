"""Deprecated alias of `roost.worker.model_files.store.model_store`."""

from roost.worker.model_files.store.model_store import ModelStore, prepare_models

__all__ = ["ModelStore", "prepare_models"]
