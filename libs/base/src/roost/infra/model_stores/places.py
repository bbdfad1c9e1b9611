"""Say where other programs keep their models."""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

LM_STUDIO: Final = "LM Studio"


class Store(NamedTuple):
    """A program's folder for models. `is_chosen`: the user has set it, so it is expected to exist."""

    owner: str
    folder: Path
    is_chosen: bool


def usual_stores(environment: Mapping[str, str]) -> Iterator[Store]:
    """Yield the places of Ollama, LM Studio, llama.cpp and the Hugging Face libraries, whether they exist or not."""
    cache = _cache_home(environment)
    places = {
        "Ollama": (environment.get("OLLAMA_MODELS"), "~/.ollama/models", "/usr/share/ollama/.ollama/models"),
        "llama.cpp": (environment.get("LLAMA_CACHE"), f"{cache}/llama.cpp", "~/Library/Caches/llama.cpp"),
    }
    for owner, (chosen, *defaults) in places.items():
        yield from (Store(owner, _expanded(place), bool(chosen)) for place in ([chosen] if chosen else defaults))
        if owner == "Ollama":  # the order decides who keeps a name that two stores have
            yield from lm_studio_stores()
    yield Store("Hugging Face", hub_cache(environment), is_chosen=bool(environment.get("HF_HUB_CACHE")))


def hub_cache(environment: Mapping[str, str]) -> Path:
    """Return the folder of the Hugging Face cache."""
    home = environment.get("HF_HOME") or f"{_cache_home(environment)}/huggingface"
    return _expanded(environment.get("HF_HUB_CACHE") or environment.get("HUGGINGFACE_HUB_CACHE") or f"{home}/hub")


def lm_studio_stores() -> Iterator[Store]:
    """Yield LM Studio's folders: the default ones, and the one that its settings name."""
    homes = [_expanded("~/.lmstudio"), _expanded("~/.cache/lm-studio")]
    with suppress(OSError, ValueError):
        if moved := _expanded("~/.lmstudio-home-pointer").read_text("utf-8").strip():
            homes.insert(0, _expanded(moved))
    for home in dict.fromkeys(homes):
        with suppress(OSError, ValueError, LookupError, TypeError):
            chosen = json.loads((home / "settings.json").read_bytes())["downloadsFolder"]
            if chosen and _expanded(chosen) != home / "models":
                yield Store(LM_STUDIO, _expanded(chosen), is_chosen=True)
        yield Store(LM_STUDIO, home / "models", is_chosen=False)


def _cache_home(environment: Mapping[str, str]) -> str:
    return environment.get("XDG_CACHE_HOME") or "~/.cache"


def _expanded(place: str) -> Path:
    return Path(os.path.expanduser(place)).absolute()  # noqa: PTH111 - Path's raises without a home folder
