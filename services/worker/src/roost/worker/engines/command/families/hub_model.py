"""Describe a model in Hugging Face's format from its small files. No IO."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from roost.cluster.values import Table, table
from roost.worker.engines.command.families.parsers import Parsers, parsers_for
from roost.worker.engines.command.families.shape import CacheShape, cache_shape_of, context_of, count_of, longest_context_of, text_config_of

DESCRIBING_FILES: Final = (
    "config.json",
    "params.json",
    "modules.json",
    "chat_template.jinja",
    "tokenizer_config.json",
    "chat_template.json",
)
TOKENIZER_FILE: Final = "tokenizer.json"
MAX_FILE_BYTES: Final = 8 * 1024 * 1024
_POOLS: Final = re.compile(r"(Classification|Model)$")  # in an architecture's name; "LMHeadModel" generates


@dataclass(frozen=True, slots=True)
class HubModel:
    """What a worker needs to know of a model for one kind of server. `weights_bytes` is the size of its files, or 0 if that is unknown."""

    model_type: str
    weights_bytes: int
    shape: CacheShape | None
    parsers: Parsers
    heads: int = 0
    is_float32: bool = False
    is_quantized: bool = False
    has_encoder: bool = False  # for pictures or audio
    is_mxfp4: bool = False
    context_tokens: int = 0  # 0 if it is unknown
    longest_context_tokens: int = 0  # by any server's reading of its files; likewise


def hub_model_of(server: str, source: str, files: Mapping[str, bytes], weights_bytes: int) -> HubModel | None:
    """Describe a model, given those of DESCRIBING_FILES that it has. Return None if none names its architecture."""
    config = _json(files.get("config.json"))
    model_type = config.get("model_type") or ("mistral" if "n_kv_heads" in _json(files.get("params.json")) else None)
    if not isinstance(model_type, str):
        return None
    text = text_config_of(config)
    name = source.rstrip("/").rpartition("/")[2]
    parsers = Parsers() if _is_pooling(config, files) else parsers_for(server, model_type, "".join(_templates_in(files).values()), name)
    return HubModel(
        model_type,
        weights_bytes,
        cache_shape_of(config),
        parsers,
        count_of(text, "num_attention_heads", "n_head", "decoder_attention_heads"),
        is_float32=(config.get("dtype") or config.get("torch_dtype")) == "float32",
        is_quantized="quantization_config" in config,
        has_encoder=any(config.get(key) for key in ("vision_config", "audio_config", "thinker_config", "num_mel_bins")),
        is_mxfp4=table(config.get("quantization_config")).get("quant_method") == "mxfp4",
        context_tokens=context_of(text),
        longest_context_tokens=longest_context_of(config),
    )


def _is_pooling(config: Table, files: Mapping[str, bytes]) -> bool:
    architectures = config.get("architectures")
    first = str(architectures[0]) if isinstance(architectures, list) and architectures else ""
    return "modules.json" in files or (_POOLS.search(first) is not None and not first.endswith("LMHeadModel"))


def default_template(files: Mapping[str, bytes]) -> str:
    """Return the chat template that a request gets unless it names another, or ""."""
    return _templates_in(files).get("default", "")


def has_own_tokenizer_code(files: Mapping[str, bytes]) -> bool:
    """Return whether a model brings a tokenizer class, which may not follow its tokenizer.json."""
    return bool(_json(files.get("tokenizer_config.json")).get("auto_map"))


def _templates_in(files: Mapping[str, bytes]) -> dict[str, str]:
    """Return the model's chat templates by name."""
    if template := files.get("chat_template.jinja"):
        return {"default": template.decode(errors="replace")}
    found = _json(files.get("tokenizer_config.json")).get("chat_template") or _json(files.get("chat_template.json")).get("chat_template")
    if isinstance(found, list):
        return {str(table(each).get("name")): str(table(each).get("template", "")) for each in found}
    return {"default": found} if isinstance(found, str) else {}


def _json(content: bytes | None) -> Table:
    try:
        return table(json.loads(content or b"{}"))
    except ValueError, RecursionError:
        return {}
