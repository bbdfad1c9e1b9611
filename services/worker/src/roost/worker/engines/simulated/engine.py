"""An engine that generates fake tokens at speeds taken from published benchmarks. Its output is "[simulated]" and nonsense syllables."""

import asyncio
import hashlib
from collections.abc import AsyncGenerator
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Chat, Prompt
from roost.cluster.errors import EngineFailed, InvalidField, ModelLoadFailed
from roost.cluster.fingerprints import WEIGHTS, describe_mismatch
from roost.flow.stream_events import FinishReason
from roost.worker.core.published_speeds import SimulatedSpeed, estimated_tokens, speed_of
from roost.worker.engines.cancel_scope import CancelScope, ScopeCancelled
from roost.worker.engines.context import EngineContext
from roost.worker.engines.interface import Exported, Finished, GeneratedToken, GenerationEvent, KvCache, PrefillDone, Resume, Sampling
from roost.worker.engines.text import StopFilter

MARK: Final = "[simulated]"
MARK_ID: Final = 0

_CONSONANTS: Final = "bdfgklmnprstvzhj"
_VOWELS: Final = "aeiou"
_SYLLABLES: Final = tuple(consonant + vowel for consonant in _CONSONANTS for vowel in _VOWELS)
_WORDS: Final = len(_SYLLABLES) ** 2  # two syllables each; ids 1 to 6400
_KV_CACHE: Final = b"[simulated]"  # placeholder KV cache; the transfer time is computed
_MARGIN_S: Final = 60.0  # a sleep that overruns by this much means that the event loop was blocked


class SimulatedText:
    """An endless token stream in which each token is a hash of the model, seed, sampling parameters and all preceding text.

    It can therefore be resumed exactly from its text.
    """

    def __init__(self, model: str, seed: int, prompt: str, sampling: Sampling) -> None:
        choice: tuple[float | None, ...] = ()
        if sampling.temperature > 0:
            choice = (sampling.temperature, sampling.top_p, sampling.top_k, sampling.seed)
        if sampling.has_penalties:
            choice += (sampling.presence_penalty, sampling.frequency_penalty, sampling.repeat_penalty)
        self._digest = hashlib.sha256(repr((model, seed, choice)).encode())
        self._digest.update(prompt.encode("utf-8", "replace"))
        self._is_marked = MARK in prompt

    def next_token(self) -> GeneratedToken:
        """Generate the next token."""
        number = int.from_bytes(self._digest.digest()[:8], "big") % _WORDS
        token = GeneratedToken(number + 1, _word(number)) if self._is_marked else GeneratedToken(MARK_ID, f" {MARK}")
        self._digest.update(token.text.encode())
        self._is_marked = True
        return token


def _word(number: int) -> str:
    first, second = divmod(number, len(_SYLLABLES))
    return f" {_SYLLABLES[first]}{_SYLLABLES[second]}"


class _StepTimer:
    """Sleeps to absolute deadlines, so that a late step shortens the next one and delays do not accumulate."""

    def __init__(self, model: str, cancel_scope: CancelScope) -> None:
        self._model = model
        self._cancel_scope = cancel_scope
        self._now = asyncio.get_running_loop().time
        self._due_at = self._now()

    async def sleep(self, seconds: float) -> None:
        """Simulate a step that ends `seconds` after the previous step was due to end. Raises EngineFailed if the model is unloaded."""
        self._due_at += seconds
        rest_s = max(0.0, self._due_at - self._now())
        try:
            await self._cancel_scope.wait(asyncio.sleep(rest_s), rest_s + _MARGIN_S)
        except ScopeCancelled:
            raise EngineFailed(self._model, "the model was unloaded") from None


class SimulatedModel:
    """A loaded simulated model. Concurrent generations slow each other down."""

    def __init__(self, spec: ModelSpec, speed: SimulatedSpeed) -> None:
        self._spec = spec
        self._speed = speed
        self._seed = int(spec.options.get("seed", 0))
        self._cancel_scope = CancelScope()
        self._running = 0

    @property
    def is_open(self) -> bool:
        """Whether the model has not been closed."""
        return not self._cancel_scope.is_cancelled

    @property
    def max_parallel(self) -> int:
        return self._spec.max_parallel

    @property
    def fingerprint(self) -> str:
        return f"engine=simulated;{WEIGHTS}={self._spec.name};seed={self._seed}"

    async def generate(self, prompt: Prompt, sampling: Sampling, resume: Resume | None = None) -> AsyncGenerator[GenerationEvent]:
        """Generate fake tokens with realistic prefill, decode and failover delays."""
        if sampling.logprobs is not None:
            raise InvalidField("logprobs", "are not supported by simulated models")
        if isinstance(prompt, Chat):
            prompt.refuse_all_but_text("simulated")
            prompt = "".join(f"{message.role}: {message.content}\n" for message in prompt.messages)
        prompt_tokens = self._checked_length(prompt)
        earlier = resume or Resume(0, fingerprint=self.fingerprint)
        text = SimulatedText(self._spec.name, self._seed, prompt + earlier.text, sampling)
        stops = StopFilter(sampling.stop)
        if earlier.text:
            stops.push_replayed(GeneratedToken(-1, earlier.text))
        self._running += 1
        timer = _StepTimer(self._spec.name, self._cancel_scope)
        state = () if earlier.state is None else earlier.state.take(self.fingerprint)
        has_kv_cache = b"".join(state) == _KV_CACHE
        export_requests: list[int] = []
        try:
            context_tokens = prompt_tokens + earlier.first_index
            if has_kv_cache:
                await timer.sleep(self._speed.kv_transfer_s(context_tokens))
            else:
                await timer.sleep(self._speed.prefill_s(context_tokens, self._running))
            because = describe_mismatch(earlier.fingerprint, self.fingerprint)
            yield PrefillDone(prompt_tokens, because, has_kv_cache, export_requests.append)
            most = min(sampling.max_tokens, self._spec.context_tokens - prompt_tokens)
            for _ in range(earlier.first_index, 0 if stops.is_stopped else most):
                if export_requests:
                    yield Exported(KvCache(self.fingerprint, (_KV_CACHE,)))
                    return
                await timer.sleep(self._speed.decode_s(self._running))
                for token in stops.push(text.next_token()):
                    yield token
                if stops.is_stopped:
                    break
            for token in stops.flush():
                yield token
            yield Finished(FinishReason.STOP if stops.is_stopped else FinishReason.LENGTH)
        finally:
            self._running -= 1

    def _checked_length(self, prompt: str) -> int:
        if not prompt:
            raise InvalidField("prompt", "is empty; there is nothing to continue")
        prompt_tokens = estimated_tokens(prompt)
        if prompt_tokens >= self._spec.context_tokens:
            raise InvalidField(
                "prompt",
                f"has about {prompt_tokens} tokens; the context of {self._spec.name} holds {self._spec.context_tokens}, including output",
            )
        return prompt_tokens

    async def wait_lost(self) -> str:
        """Wait forever, since a simulated model cannot crash."""
        await asyncio.get_running_loop().create_future()
        raise AssertionError

    async def close(self) -> None:
        self._cancel_scope.cancel()


class SimulatedEngine:
    """A fake engine whose model loads take size / bandwidth x `time_scale` seconds. A scale of 0.01 is 100 times faster than real time."""

    def __init__(self, *, time_scale: float = 1.0) -> None:
        self._time_scale = time_scale
        self._loaded: list[SimulatedModel] = []

    def expected_load_s(self, spec: ModelSpec) -> float:
        return speed_of(spec, self._time_scale).load_s()

    def min_tokens(self, prompt: str) -> int:
        return estimated_tokens(prompt)

    async def supports_chat(self, spec: ModelSpec) -> bool:
        del spec
        return True

    async def check(self, spec: ModelSpec) -> None:
        """Raise ModelLoadFailed unless the model's `source` setting is "published".

        That is the only source that the simulated engine supports. It takes the model's speeds from published benchmarks.
        """
        if spec.source != "published":
            raise ModelLoadFailed(spec.name, f"the simulated engine cannot read the source {spec.source!r}")

    async def load(self, spec: ModelSpec) -> SimulatedModel:
        await self.check(spec)
        speed = speed_of(spec, self._time_scale)
        await asyncio.sleep(speed.load_s())
        model = SimulatedModel(spec, speed)
        self._loaded = [loaded for loaded in self._loaded if loaded.is_open]
        self._loaded.append(model)
        return model

    async def close(self) -> None:
        for model in self._loaded:
            await model.close()
        self._loaded.clear()


def create(context: EngineContext) -> SimulatedEngine:
    """Create the engine for a worker."""
    return SimulatedEngine(time_scale=context.time_scale)
