"""Run one llama.cpp generation in small steps (a prefill batch or one decoded token), optionally resuming from earlier output.

Runs in the model's child process. It knows nothing of the pipe to the worker or of other generations.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from roost.worker.byte_chunks import ByteChunks
from roost.worker.engines.interface import PREFILL_PROGRESS_S, FinishReason, GeneratedToken, Sampling
from roost.worker.engines.llamacpp.bindings import UNFINISHED, LlamaContext, Sampler, Weights
from roost.worker.engines.llamacpp.kv_cache import ExportedContext, pack_context, restore_prefix
from roost.worker.engines.logprobs import logprobs_delta
from roost.worker.engines.process.frames import Message, get_float, get_int, get_ints, get_payload, get_str, get_strs
from roost.worker.engines.replay import PrefillBatches, TokenReplay
from roost.worker.engines.text import MAX_CHARACTERS_PER_TOKEN, TokenEmitter

SAMPLED_CHARACTERS_PER_TOKEN: Final = 8  # about twice the ratio of ordinary text
CUT_TOKENS: Final = 16  # extra tokens that truncating the prompt may introduce
MAX_PENDING_TOKENS: Final = 8  # a character spans at most 4 byte tokens, so anything longer is invalid

_UNKNOWN_ID: Final = -1


class InvalidPrompt(Exception):
    """The prompt or the resumed output is invalid or too long. `field` names the request field at fault."""

    def __init__(self, field: str, why: str) -> None:
        super().__init__(why)
        self.field = field


def tokenize_prompt(weights: Weights, prompt: str) -> list[int]:
    """Tokenize a prompt. Raises InvalidPrompt if it is empty or leaves no space in the context window.

    Tokenizing is superlinear (2 MB blocks the process for many seconds), so a far too long prompt is detected from its prefix.
    """
    limit = weights.context_tokens
    beginning = prompt[: limit * SAMPLED_CHARACTERS_PER_TOKEN]
    if len(prompt) > limit * MAX_CHARACTERS_PER_TOKEN or (
        len(prompt) > len(beginning) and len(weights.tokenize(beginning)) > limit + CUT_TOKENS
    ):
        raise InvalidPrompt(
            "prompt", f"has {len(prompt)} characters, more than {limit} tokens; the context holds {limit}, prompt and completion"
        )
    tokens = weights.tokenize(prompt)
    if not tokens:
        raise InvalidPrompt("prompt", "has no tokens; there is nothing to continue")
    if len(tokens) >= limit:
        raise InvalidPrompt("prompt", f"has {len(tokens)} tokens; the context holds {limit}, prompt and completion")
    return tokens


@dataclass(frozen=True, slots=True)
class PriorTokens:
    """The tokens to prefill before a generation starts: the prompt and, after a failover, the earlier output."""

    prompt: list[int]  # includes the earlier output if that arrived as text
    prompt_tokens: int  # the length of the client's own prompt
    replay: TokenReplay
    generated: list[int]  # the earlier output
    first_index: int  # of the next token
    is_full: bool = False  # the context window has no space for another token

    @property
    def all_tokens(self) -> list[int]:
        """The tokens to prefill: the prompt, then any output from before a failover."""
        return [*self.prompt, *self.replay.ids]

    @property
    def tokens(self) -> int:
        """The number of tokens to prefill: the prompt plus any output from before a failover."""
        return len(self.prompt) + len(self.replay.ids)


def prior_tokens_of(command: Message, weights: Weights) -> PriorTokens:
    """Tokenize and validate the prompt and any resumed output in the worker's command to start a generation. Raises InvalidPrompt."""
    text, ids = get_str(command, "text"), get_ints(command, "ids")
    prompt = tokenize_prompt(weights, get_str(command, "prompt"))
    replay = TokenReplay(tuple(ids), text, get_float(command, "exactly_within_s"), get_str(command, "approximate_because"))
    if unknown := [token for token in ids if not weights.has(token)]:
        raise InvalidPrompt("generated.ids", f"has {unknown[0]}, which is not in this model's vocabulary")
    if len(prompt) + len(ids) > weights.context_tokens:
        raise InvalidPrompt(
            "generated.ids", f"are {len(ids)} after a prompt of {len(prompt)} tokens; the context holds {weights.context_tokens} in total"
        )
    if not text:
        return PriorTokens(prompt, len(prompt), replay, ids, get_int(command, "first_index"))
    try:
        whole = tokenize_prompt(weights, get_str(command, "prompt") + text)
    except InvalidPrompt:  # the prompt alone fits, so the resumed output has filled the context
        return PriorTokens(prompt, len(prompt), replay, [], get_int(command, "first_index"), is_full=True)
    return PriorTokens(whole, len(prompt), replay, whole[len(prompt) :], get_int(command, "first_index"))


def sampling_of(command: Message) -> Sampling:
    """Extract the sampling parameters from the worker's message that starts a generation."""
    seed, logprobs = command.get("seed"), command.get("logprobs")
    return Sampling(
        max_tokens=get_int(command, "max_tokens"),
        temperature=get_float(command, "temperature"),
        top_p=get_float(command, "top_p"),
        top_k=get_int(command, "top_k"),
        seed=seed if isinstance(seed, int) else secrets.randbits(32),
        stop=tuple(get_strs(command, "stop")),
        presence_penalty=get_float(command, "presence_penalty"),
        frequency_penalty=get_float(command, "frequency_penalty"),
        repeat_penalty=get_float(command, "repeat_penalty"),
        logprobs=logprobs if isinstance(logprobs, int) else None,
    )


def start_generation(command: Message, weights: Weights, context: LlamaContext) -> LlamaGeneration:
    """Create a generation from the worker's start message, restoring any KV cache that the message carries. Raises InvalidPrompt."""
    past, state = prior_tokens_of(command, weights), get_payload(command)
    known = restore_prefix(state, past.all_tokens, context, at_least=len(past.prompt)) if state and past.replay.ids else 0
    return LlamaGeneration(get_int(command, "id"), past, sampling_of(command), weights, context, known=known)


class LlamaGeneration:
    """One running generation, driven step by step through `advance`. `known` is how many tokens are already in `context`'s KV cache."""

    def __init__(
        self, number: int, past: PriorTokens, sampling: Sampling, weights: Weights, context: LlamaContext, *, known: int = 0
    ) -> None:
        self.id = number
        self.is_over = False
        self.context = context
        self._weights = weights
        self._past = past
        self._batches = PrefillBatches(past.prompt, past.replay, batch_tokens=weights.batch_tokens, known=known)
        self._used_kv_cache = known > 0
        self._generated: list[int] = []
        self._index = past.first_index
        space = 0 if past.is_full else weights.context_tokens - past.tokens
        self._remaining = max(0, min(sampling.max_tokens - past.first_index, space))
        self._next: int | None = None
        self._pending: list[int] = []
        self._emitter = TokenEmitter(sampling.stop)
        self._logprobs = sampling.logprobs
        self._sampler = Sampler(sampling, sampling.seed or 0, weights)
        self._progress_sent_at: float | None = None
        self._replay_output()

    def _replay_output(self) -> None:
        """After a failover, rebuild the repetition penalty, stop string and partial UTF-8 state from the output generated earlier."""
        for token in self._past.generated:
            self._sampler.accept(token)
        if self._past.replay.text:
            self._emitter.push_replayed(GeneratedToken(_UNKNOWN_ID, self._past.replay.text))
            return
        for token in self._past.replay.ids:
            self._emitter.push_replayed(GeneratedToken(token, self._complete_text(token)))

    @property
    def is_prefilling(self) -> bool:
        """Whether the next `advance` step is a prefill batch, which takes as long as many decode steps."""
        return self._next is None

    def export_kv(self, max_bytes: int) -> ByteChunks:
        """Export the KV cache. Return () if it exceeds `max_bytes` or the prompt's prefill is incomplete."""
        if self.context.position < len(self._past.prompt) or self.context.size() > max_bytes:
            return ()
        tokens = [*self._past.all_tokens, *self._generated][: self.context.position]
        exported = pack_context(ExportedContext(tokens, self.context.export_kv()))
        return exported if sum(map(len, exported)) <= max_bytes else ()

    def advance(self, now: float) -> Iterator[Message]:
        """Run one prefill batch or decode step, and yield the messages to send to the worker. `now` is in seconds on any clock."""
        if self._next is not None:
            self.context.process([self._next])
            yield from self._emit_next_token()
        elif self._emitter.is_stopped or self._remaining == 0:  # resumed after the last token; only the finish message is missing
            yield self._prefill_done_message()
            yield from self._finish(FinishReason.STOP if self._emitter.is_stopped else FinishReason.LENGTH)
        else:
            self.context.process(self._batches.next_batch(now))
            yield from self._after_prefill_batch(now)

    def _after_prefill_batch(self, now: float) -> Iterator[Message]:
        if self._batches.is_done:
            yield self._prefill_done_message()
            yield from self._emit_next_token()
        elif self._progress_sent_at is None:
            self._progress_sent_at = now
        elif now - self._progress_sent_at >= PREFILL_PROGRESS_S:
            self._progress_sent_at = now
            yield {"is": "prefill_progress", "id": self.id, "done": self._batches.done, "total": self._batches.total}

    def _emit_next_token(self) -> Iterator[Message]:
        token = self.context.next_token(self._sampler, self._index)
        likely = "" if self._logprobs is None else logprobs_delta(self.context.logits(), token, self._logprobs, self._weights.display_text)
        if self._weights.is_end_token(token):
            yield from self._finish(FinishReason.STOP)
            return
        self._next = token
        self._generated.append(token)
        self._index += 1
        self._remaining -= 1
        for known in self._emitter.push(GeneratedToken(token, self._complete_text(token), likely)):
            yield self._token_message(known)
        if self._emitter.is_stopped:
            yield from self._finish(FinishReason.STOP)
        elif self._remaining == 0:
            yield from self._finish(FinishReason.LENGTH)

    def _complete_text(self, token: int) -> str:
        """Detokenize one more token and return the new text.

        If that ends inside a UTF-8 character, buffer the token and return "" for now.
        """
        self._pending.append(token)
        text = self._weights.text(self._pending)
        if text.endswith(UNFINISHED) and len(self._pending) < MAX_PENDING_TOKENS:
            return ""
        self._pending.clear()
        return text

    def _finish(self, reason: FinishReason) -> Iterator[Message]:
        for known in self._emitter.flush():
            yield self._token_message(known)
        yield {"is": "finished", "id": self.id, "reason": reason.value}
        self.is_over = True

    def _prefill_done_message(self) -> Message:
        return {
            "is": "prefill_done",
            "id": self.id,
            "tokens": self._past.prompt_tokens,
            "approximate_because": self._batches.approximate_because,
            "used_kv_cache": self._used_kv_cache,
        }

    def _token_message(self, token: GeneratedToken) -> Message:
        return {"is": "token", "id": self.id, "token": token.id, "text": token.text, "delta": token.delta}
