"""The interface that an engine implements to serve LoRA adapters on a loaded base model."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Final

from roost.cluster.model_spec import AdapterFile
from roost.worker.engines.openai.model import OpenAIModel
from roost.worker.engines.wrapped_model import WrappedModel

NO_ADAPTERS: Final[Mapping[str, AdapterFile]] = frozendict()


class AdapterModel(WrappedModel):
    """One request's handle to a loaded LoRA adapter. Call `release` when the request ends."""

    def __init__(self, upstream: OpenAIModel, release: Callable[[], None] | None) -> None:
        super().__init__(upstream)
        self._release = release  # None if the server keeps the adapter whether or not it is in use

    def release(self) -> None:
        if self._release is not None:
            self._release()


class ServesAdapters(ABC):
    """A loaded model that can be the base of LoRA adapters."""

    @property
    @abstractmethod
    def loaded_adapters(self) -> Mapping[str, AdapterFile]:
        """The loaded LoRA adapters, by name. The mapping is cached until an adapter is loaded or unloaded."""

    @abstractmethod
    async def acquire_adapter(self, file: AdapterFile) -> AdapterModel | None:
        """Load a LoRA adapter, and return a handle that keeps it loaded until released.

        Return None if the model server must restart to add the adapter. Raises ModelLoadFailed if the server rejects the adapter.
        """

    @abstractmethod
    async def unload_adapter(self, name: str) -> bool:
        """Unload an adapter that is not in use. Return False if it was not loaded. Raises EngineFailed."""
