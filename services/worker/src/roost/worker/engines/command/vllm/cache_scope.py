"""Decide whether a model may use LMCache, and what separates its KV caches there.

LMCache keys a cache by the model's path, the token ids and the salt, and vLLM takes its hits even where it has turned off its own prefix
cache. So only a causal text generator may use it. An audio request has no salt, and a prompt of embeddings has no token ids.
"""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from roost.cluster.model_spec import ModelSpec
from roost.worker.checksums import short_digest, version_of

_UNFIT_FLAGS: Final = re.compile(
    r"--(kv-transfer-config|kv-offloading-\w+|no-enable-prefix-caching|enable-prompt-embeds|runner|convert|pooler-config|config"
    r"|hf-config-path)($|[=.])"
)
_GENERATOR: Final = re.compile(r"\w+(ForCausalLM|ForConditionalGeneration|LMHeadModel)")
_UNFIT_CONFIG: Final = re.compile(
    r'"[^"]*(audio|speech|whisper|asr)[^"]*"\s*:|"hrm_text"'
    r'|"(is_encoder_decoder|use_bidirectional_attention)"\s*:\s*true|"is_causal"\s*:\s*false'
)


class CacheUnfit(Exception):
    """The model must run without LMCache. The message says why."""


def scope_of(spec: ModelSpec, weights: Sequence[Path]) -> str:
    """Return a digest of all that the model's KV caches depend on. Blocks. Raises CacheUnfit."""
    if flag := next((word for word in spec.args if _UNFIT_FLAGS.match(word.replace("_", "-"))), ""):
        raise CacheUnfit(f"its args have {flag.partition('=')[0]}")
    if not weights:
        raise CacheUnfit("the worker cannot see its weights")
    _check_config(weights[0].parent, " ".join(spec.args))
    configs = [weights[0].with_name(name) for name in ("config.json", "params.json")]
    files = [(str(file), version_of(file)) for file in sorted({*weights, *configs})]
    gpus = len(spec.gpu_setup.devices) if spec.gpu_setup else 0
    return short_digest(ascii((spec.name, spec.source, spec.args, sorted(spec.options.items()), spec.context_tokens, gpus, files)).encode())


def _check_config(folder: Path, overrides: str) -> None:
    try:
        text = (folder / "config.json").read_text("utf-8")
        is_generator = bool(_GENERATOR.fullmatch(json.loads(text)["architectures"][0]))
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise CacheUnfit("it has no config.json that names its architecture") from error
    is_embedder = (folder / "modules.json").exists()  # of Sentence Transformers, for which vLLM pools
    if not is_generator or is_embedder or _UNFIT_CONFIG.search(text + overrides) or "architectures" in overrides:
        raise CacheUnfit("it is not a causal text generator, or it takes audio")
