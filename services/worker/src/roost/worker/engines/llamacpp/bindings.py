"""Thin wrappers over cyllama. Only the child process imports them, because a native error here can crash the process.

Prefill batches always have `batch_tokens` tokens and decode batches 1, so that output is reproducible: even greedy output depends on batch
shape.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Final, Protocol, cast

from cyllama.llama import llama_cpp

from roost.cluster.fingerprints import CPU_TYPE
from roost.worker.engines.gguf.cpu_features import cpu_fingerprint
from roost.worker.engines.interface import Sampling
from roost.worker.engines.seeds import token_seed

GREEDY_BELOW: Final = 1e-3  # dividing the logits by a lower temperature would overflow
UNFINISHED: Final = "\ufffd"  # how an incomplete UTF-8 character decodes

_CACHE_TYPES: Final = {0: "f32", 1: "f16", 8: "q8_0", 30: "bf16"}  # ggml type ids of KV cache data types
_FLASH_ATTENTION: Final = {-1: "auto", 0: "off", 1: "on"}
_ANCHOR: Final = "a"  # detokenising drops a leading space unless a letter precedes it


class WrongModel(ValueError):
    """The GGUF file is valid but unusable: it is an encoder, has no vocabulary, or was trained for a shorter context than configured."""


class Weights:
    """A loaded GGUF model and its tokenizer."""

    def __init__(self, path: Path, *, context_tokens: int, batch_tokens: int, threads: int, prefill_threads: int) -> None:
        """Load the file. Raises ValueError or OSError if it is missing or invalid, and WrongModel if it is unusable."""
        llama_cpp.ggml_backend_load_all()
        llama_cpp.llama_backend_init()
        self.context_tokens = context_tokens
        self.batch_tokens = min(batch_tokens, context_tokens)
        self._threads, self._prefill_threads = threads, prefill_threads
        self._model = llama_cpp.LlamaModel(str(path), llama_cpp.LlamaModelParams())
        self._vocabulary = self._model.get_vocab()
        self._check()
        self._anchor = self._vocabulary.tokenize(_ANCHOR, False, False)

    def _check(self) -> None:
        if self._model.has_encoder() or not self._model.has_decoder():
            raise WrongModel("it is an encoder; this engine serves only decoder models")
        trained = int(self._model.n_ctx_train)
        if self.context_tokens > trained:
            raise WrongModel(f"limits.context_tokens is {self.context_tokens} but the model was trained for {trained}")
        if self.vocabulary_tokens <= 0:
            raise WrongModel("it has no vocabulary")

    @property
    def vocabulary_tokens(self) -> int:
        """The vocabulary size."""
        return int(self._vocabulary.n_vocab)

    @property
    def fingerprint(self) -> str:
        """A string of the library version, CPU type and settings that affect output. It omits the weights."""
        parameters = self._context_parameters()
        cache = "/".join(_CACHE_TYPES.get(int(number), str(number)) for number in (parameters.type_k, parameters.type_v))
        parts = {
            "engine": "llamacpp",
            "cyllama": version("cyllama"),
            "ggml": f"{llama_cpp.ggml_version()}-{llama_cpp.ggml_commit()}",
            CPU_TYPE: cpu_fingerprint(),
            "batch": str(self.batch_tokens),
            "context": str(self.context_tokens),
            "swa": "full" if parameters.swa_full else "window",
            "cache": cache,
            "flash": _FLASH_ATTENTION.get(int(parameters.flash_attn_type), str(parameters.flash_attn_type)),
        }
        if self._threads > 1:  # in a long context, each thread sums a part of a new token's attention, which changes the rounding
            parts["threads"] = str(self._threads)
        return ";".join(f"{name}={value}" for name, value in parts.items())

    def has(self, token: int) -> bool:
        """Return whether the token id is in the vocabulary."""
        return 0 <= token < self.vocabulary_tokens

    def tokenize(self, prompt: str) -> list[int]:
        """Tokenize a prompt, adding the model's BOS token and parsing control tokens."""
        return cast("list[int]", self._vocabulary.tokenize(prompt, True, True))

    def special_text(self, token: int) -> str:
        """Return the text of a control token, or "" for an invalid id."""
        return cast("str", self._vocabulary.detokenize([token], 256, False, True)) if self.has(token) else ""

    def is_end_token(self, token: int) -> bool:
        """Return whether the token ends the generation."""
        return bool(self._vocabulary.is_eog(token))

    def text(self, tokens: Sequence[int]) -> str:
        """Detokenize tokens from the middle of a sequence. An incomplete last UTF-8 character appears as U+FFFD (UNFINISHED)."""
        longest = 256 * (len(tokens) + 1)
        decoded = cast("str", self._vocabulary.detokenize([*self._anchor, *tokens], longest, False, False))
        return decoded.removeprefix(_ANCHOR)

    def display_text(self, token: int) -> str:
        """Return one token's text for display, even for an end-of-generation token. A partial UTF-8 character appears as U+FFFD."""
        return self.special_text(token) if self.is_end_token(token) else self.text([token])

    def open_context(self) -> LlamaContext:
        """Allocate a llama.cpp context (KV cache) for one generation. A small model needs about 20 kB per token of context length."""
        parameters = self._context_parameters()
        return LlamaContext(llama_cpp.LlamaContext(self._model, parameters), self.batch_tokens, can_truncate=parameters.swa_full)

    def _context_parameters(self) -> ContextParameters:
        parameters = cast("ContextParameters", llama_cpp.LlamaContextParams())
        parameters.n_ctx = self.context_tokens
        parameters.n_batch = self.batch_tokens
        parameters.n_ubatch = self.batch_tokens
        parameters.n_seq_max = 1
        parameters.n_threads = self._threads
        parameters.n_threads_batch = self._prefill_threads
        return parameters


class ContextParameters(Protocol):
    """The fields of cyllama's LlamaContextParams that Roost uses."""

    n_ctx: int
    n_batch: int
    n_ubatch: int
    n_seq_max: int
    n_threads: int
    n_threads_batch: int
    swa_full: bool
    type_k: int
    type_v: int
    flash_attn_type: int


class Sampler:
    """Samples tokens: greedily at a temperature near 0, otherwise with a seed derived from the token's index.

    The only state carried between tokens is the history used for penalties.
    """

    def __init__(self, sampling: Sampling, seed: int, weights: Weights) -> None:
        self._seed = seed
        self._is_greedy = sampling.temperature < GREEDY_BELOW
        self._has_penalties = sampling.has_penalties
        self._history: list[int] = []
        self._base = llama_cpp.LlamaSampler(llama_cpp.LlamaSamplerChainParams())
        if sampling.has_penalties:
            penalties = sampling.repeat_penalty, sampling.frequency_penalty, sampling.presence_penalty
            self._base.add_penalties(weights.vocabulary_tokens, weights.context_tokens, *penalties)
        if self._is_greedy:
            self._base.add_greedy()
            return
        if sampling.top_k > 0:
            self._base.add_top_k(sampling.top_k)
        if 0.0 < sampling.top_p < 1.0:
            self._base.add_top_p(sampling.top_p, 1)
        self._base.add_temp(sampling.temperature)

    def accept(self, token: int) -> None:
        """Add a generated token to the penalty history."""
        if self._has_penalties:
            self._history.append(token)

    def choose(self, context: Decoder, index: int) -> int:
        """Sample token number `index` of the generation. The caller must pass it to `accept`, so that repetition penalties count it."""
        chain = self._base.clone()  # 2 us; sampling from the base chain would accept the token twice
        for token in self._history:  # in some versions of llama.cpp, a clone loses the counts of the tokens
            chain.accept(token)
        if not self._is_greedy:
            chain.add_dist(token_seed(self._seed, index))
        return int(chain.sample(context, -1))


class Decoder(Protocol):
    """The methods of cyllama's LlamaContext that Roost uses."""

    def decode(self, batch: object) -> object: ...

    def kv_cache_clear(self) -> object: ...

    def get_logits(self) -> Sequence[float]: ...

    def get_state_seq_size(self, sequence: int) -> int: ...

    def get_state_seq_data(self, sequence: int) -> bytes: ...

    def set_state_seq_data(self, state: bytes, sequence: int) -> int: ...

    def memory_seq_rm(self, sequence: int, begin: int, end: int) -> bool: ...


class LlamaContext:
    """A llama.cpp context, which holds a KV cache and serves one generation at a time.

    `position` is the number of cached tokens. `can_truncate` says whether the cache can be cut back to a prefix, which a sliding-window
    cache cannot.
    """

    def __init__(self, context: Decoder, batch_tokens: int, *, can_truncate: bool) -> None:
        self._context = context
        self._can_truncate = can_truncate
        self._batch = llama_cpp.LlamaBatch(n_tokens=batch_tokens, embd=0, n_seq_max=1)
        self.position = 0

    def process(self, tokens: Sequence[int]) -> None:
        """Process up to `batch_tokens` tokens. Raises ValueError if the context is full, or RuntimeError if llama.cpp fails."""
        self._batch.clear()
        for at, token in enumerate(tokens):
            self._batch.add(token, self.position + at, [0], at == len(tokens) - 1)
        self._context.decode(self._batch)
        self.position += len(tokens)

    def next_token(self, sampler: Sampler, index: int) -> int:
        """Sample the next token, number `index` of its generation, and add it to the sampler's history for repetition penalties."""
        token = sampler.choose(self._context, index)
        sampler.accept(token)
        return token

    def logits(self) -> Sequence[float]:
        """Return the logits for the next token."""
        return self._context.get_logits()

    def size(self) -> int:
        """Return the size in bytes of the exported KV cache."""
        return int(self._context.get_state_seq_size(0))

    def export_kv(self) -> bytes:
        """Serialize the KV cache. Only a context with the same dimensions and model weights can restore it."""
        return self._context.get_state_seq_data(0)

    def restore_kv(self, memory: bytes, tokens: int, *, keep: int) -> bool:
        """Restore a KV cache of `tokens` tokens and keep the first `keep`. On failure, leave the context empty and return False."""
        if keep < tokens and not self._can_truncate:
            return False
        try:
            self._context.set_state_seq_data(memory, 0)
            is_restored = keep == tokens or self._context.memory_seq_rm(0, keep, -1)
        except ValueError, RuntimeError:
            is_restored = False
        if not is_restored:
            self.clear()
            return False
        self.position = keep
        return True

    def clear(self) -> None:
        """Empty the context for the next generation."""
        self._context.kv_cache_clear()
        self.position = 0
