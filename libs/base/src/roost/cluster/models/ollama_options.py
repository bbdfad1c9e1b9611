"""Translate Ollama's options, as a request or a Modelfile has them, into the fields of OpenAI's API and llama.cpp's."""

from typing import Final

# Any other option says how to load a model, which Roost plans itself, or Ollama ignores it too.
SAMPLING_OPTIONS: Final = frozenset(
    {
        "frequency_penalty", "min_p", "mirostat", "mirostat_eta", "mirostat_tau", "presence_penalty", "repeat_last_n", "repeat_penalty",
        "seed", "stop", "temperature", "tfs_z", "top_k", "top_p", "typical_p",
    }
)  # fmt: skip
WHOLE_CONTEXT: Final = 2**20  # tokens; llama.cpp has no value for it, and takes 4 bytes for each


def option_fields(name: str, value: object) -> dict[str, object] | None:
    """Return the request fields that mean what an option does, or None for one that has no such fields."""
    if name == "num_predict":
        return {} if isinstance(value, int) and value <= 0 else {"max_tokens": value}
    if name == "repeat_last_n" and isinstance(value, int) and value < 0:
        return {name: WHOLE_CONTEXT}
    return {name: value} if name in SAMPLING_OPTIONS else None
