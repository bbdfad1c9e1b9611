"""A model that an OpenAI-compatible server answers for: what it is asked, what it says, and what its silence means.

A server that answers nobody while it owes an answer is lost. One that goes on to list its models, and says nothing of what it was asked,
may hang or only be slow: that is told as `Stalled`, and whoever cannot be served elsewhere comes back for the answer that is under way.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, TypeVar

import httpx

from roost.cluster.catalogue import ModelSpec
from roost.cluster.chat import Chat, Prompt, text_of_prompt
from roost.cluster.embedding import Embedding
from roost.cluster.errors import EngineFailed, InvalidField, RoostError, message_of
from roost.worker.engines.cancel_scope import CancelScope, ScopeCancelled
from roost.worker.engines.http.forwarder import Forwarder, Sender, ServerTraits
from roost.worker.engines.http.httpx_sender import HttpxSender
from roost.worker.engines.http.pool import ConnectionPool
from roost.worker.engines.http.request_rewrite import UpstreamBody
from roost.worker.engines.interface import (
    NO_EMBEDDINGS,
    PREFILL_PROGRESS_S,
    Exported,
    Finished,
    FinishReason,
    GeneratedToken,
    GenerationEvent,
    KvCache,
    PrefillDone,
    PrefillProgress,
    Resume,
    Sampling,
    Stalled,
)
from roost.worker.engines.openai.call import LeftCalls, ServerCall
from roost.worker.engines.openai.client import send
from roost.worker.engines.openai.dialects import Completions, Dialect, UpstreamRequest
from roost.worker.engines.openai.embedding import MAX_ANSWER_BYTES, embedding_body, read_embeddings
from roost.worker.engines.openai.option_support import OptionsTaken
from roost.worker.engines.openai.resume_rules import SentPrefix
from roost.worker.engines.openai.slots import NO_SEATS, SlotPool
from roost.worker.engines.openai.sse import Chunk
from roost.worker.engines.openai.stream import EventTooLong, NoEvents, chunks_of, read_text, sentence_of
from roost.worker.engines.openai.ttft_limit import TtftLimit
from roost.worker.engines.openai.watch import ServerWatch
from roost.worker.engines.openai.wire import ResponseParser, Server, counted_once, naming, refusal, retry_after_s

MAX_WAIT_S: Final = 3600.0  # for one token, while the server says by comments that it lives
LAST_WORD_S: Final = 2.0  # for the counts that may follow the end of a text, from a server that does not say that nothing more comes
LAST_BYTES_S: Final = 0.05  # for the end of an answer whose text is over
NO_SUCH_WAY: Final = (httpx.codes.NOT_FOUND, httpx.codes.METHOD_NOT_ALLOWED, httpx.codes.NOT_IMPLEMENTED)

_END: Final = Chunk(is_done=True)

T = TypeVar("T")


class _Silent(Exception):
    """The server has said nothing for longer than it takes."""


@dataclass
class _Run:
    """A generation on a server. `told`: the index of its next token.

    `has_state`: its server was given what another one had read, `uses_state`: that was most of what is to be read. Once it has `most_bytes`
    it is to leave, and has `left` when it did.
    """

    text: str
    ask: UpstreamRequest
    answer: ResponseParser
    resume: Resume | None
    call: ServerCall[Chunk]
    told: int
    sent_prefix: SentPrefix | None = None  # set for a rerun
    reads: int = 0
    has_state: bool = False
    uses_state: bool = False
    most_bytes: int | None = None
    left: Exported | None = None

    def leave(self, most_bytes: int) -> None:
        """See `PrefillDone.leave`."""
        self.most_bytes = most_bytes

    def new_tokens(self, chunk: Chunk) -> list[GeneratedToken]:
        """Return the chunk's tokens that the client does not have yet."""
        tokens, sent = self.answer.take(chunk), self.sent_prefix
        return tokens if sent is None else [new for token in tokens if (new := sent.strip(token)) is not None]

    def finished(self) -> Finished:
        """Return the final event, with the token counts of the whole generation."""
        if self.sent_prefix is None:
            return counted_once(self.answer.finished(), self.resume)
        self.sent_prefix.check_complete()
        return self.answer.finished()


class OpenAIModel:
    """A model that a server answers for. It is lost once the server cannot be reached, or answers nobody, while it owes an answer.

    `first_words` None: somebody else watches over the server.
    """

    def __init__(  # noqa: PLR0913, PLR0917
        self,
        spec: ModelSpec,
        server: Server,
        client: httpx.AsyncClient,
        dialect: Dialect | None = None,
        first_words: TtftLimit | None = None,
        seats: SlotPool = NO_SEATS,
        pool: ConnectionPool | None = None,
    ) -> None:
        self._spec = spec
        self._server = server
        self._client = client
        self._dialect = dialect or Completions(server)
        self._first_words = first_words
        self._seats = seats
        self._left: LeftCalls[_Run | ServerCall[str]] = LeftCalls(spec.max_parallel)
        self._taken: defaultdict[str, OptionsTaken] = defaultdict(OptionsTaken)  # by address
        self._waiting = 0
        self._lifeline = CancelScope()
        self._now = asyncio.get_running_loop().time
        self._watch = ServerWatch(server, client)
        self._pool = pool
        fallback: Sender = HttpxSender(client, server.base_url)
        traits = ServerTraits(self._dialect.fingerprint, self._dialect.continues, seats, first_words, self._dialect.can_chat)
        self._forwarder = Forwarder(spec, server, pool or fallback, fallback, self._watch, traits)

    @property
    def is_open(self) -> bool:
        """False once it was closed."""
        return not self._lifeline.is_cancelled

    @property
    def is_waiting(self) -> bool:
        """Whether somebody waits for the server now."""
        return self._waiting > 0 or self._forwarder.is_waiting

    @property
    def max_parallel(self) -> int:
        return self._spec.max_parallel

    @property
    def fingerprint(self) -> str:
        """See `LoadedModel.fingerprint`."""
        return self._dialect.fingerprint

    def forward(self, request: UpstreamBody, request_id: str, resume: Resume | None) -> AsyncGenerator[GenerationEvent, None]:
        """See `Forwarder.forward`."""
        if not self.is_open:
            raise self._ended()
        return self._forwarder.forward(request, request_id, resume)

    async def generate(self, prompt: Prompt, sampling: Sampling, resume: Resume | None = None) -> AsyncGenerator[GenerationEvent, None]:
        """See `LoadedModel.generate`. A token here is what the server sends at once; ids are -1, and resuming is by text."""
        if not prompt:
            raise InvalidField("prompt", "is empty; there is nothing to continue")
        if not self.is_open:
            raise self._ended()
        ask = self._dialect.ask(prompt, sampling, resume)
        if resume is not None and resume.first_index >= sampling.max_tokens:  # the last token was told, and not that it was the last
            yield PrefillDone(0, ask.approximate_because)
            yield Finished(FinishReason.LENGTH)
            return
        left = self._left.take((sampling.request_id, prompt, sampling, 0 if resume is None else resume.first_index))
        run = left if isinstance(left, _Run) else self._begin(ask, prompt, sampling, resume)
        is_left = False
        try:
            async with aclosing(self._events(run)) as events:
                async for event in events:
                    is_left = type(event) is Stalled  # if nobody wants more after that
                    yield event
                    is_left = False
        finally:
            if is_left:
                self._left.put((sampling.request_id, prompt, sampling, run.told), run, run.call, self._now())
            else:
                await run.call.end()

    async def _events(self, run: _Run) -> AsyncGenerator[GenerationEvent, None]:
        """What comes from now on. It can be left at a Stalled, and begun anew."""
        has_begun, told_at = False, self._now()
        while not run.answer.is_over:
            try:
                chunk = await self._next_chunk(run)
            except _Silent:
                yield Stalled(f"{self._server} takes requests and does not answer them")
                continue
            if chunk is _END and run.left is not None and not run.answer.is_complete:
                yield run.left
                return
            if chunk.of:
                run.reads, run.uses_state = chunk.of, run.has_state and chunk.kept > chunk.of / 2
                if self._now() - told_at >= PREFILL_PROGRESS_S:
                    told_at = self._now()
                    yield PrefillProgress(chunk.read, chunk.of)
                continue
            if not has_begun:
                has_begun = True
                leave = run.leave if self._seats.can_be_left else None
                yield PrefillDone(0, run.ask.approximate_because, run.uses_state, leave, run.ask.can_continue)
            for token in run.new_tokens(chunk):
                run.told += 1
                yield token
        yield run.finished()
        if chunk.is_done:  # and not cut short here, where more would come: only then can the next request have the connection
            await run.call.finish(LAST_BYTES_S)

    def _begin(self, ask: UpstreamRequest, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> _Run:
        told = 0 if resume is None else resume.first_index
        sent_prefix = None if resume is None or ask.can_continue or not told else SentPrefix(resume)
        max_tokens = sampling.max_tokens - (told if sent_prefix is None else 0)
        answer = ResponseParser(self._spec.name, replace(sampling, max_tokens=max_tokens), ask.told)
        has_tools = isinstance(prompt, Chat) and "tools" in prompt.option_values()  # servers keep a call of one until it is whole
        text = text_of_prompt(prompt)
        run = _Run(text, ask, answer, resume, ServerCall(len(text), self._now(), is_whole=has_tools), told, sent_prefix)
        run.call.begin(partial(self._read, run, sampling.request_id))
        return run

    async def _read(self, run: _Run, request_id: str, tell: Callable[[Chunk], Awaitable[None]]) -> None:
        seat = self._seats.take(run.text)
        try:
            state = () if run.resume is None or run.resume.state is None else run.resume.state.take(self.fingerprint)
            run.has_state = bool(state) and await self._wait(seat.put_in(state))
            await self._read_answer(replace(run.ask, body={**run.ask.body, **seat.asked}), run, request_id, tell)
            if run.most_bytes is not None:
                left = await self._wait(seat.taken_out(run.reads + run.told, run.most_bytes))
                run.left = Exported(KvCache(self.fingerprint, left) if left else None)
        finally:
            seat.give_back()

    async def _read_answer(self, ask: UpstreamRequest, run: _Run, request_id: str, tell: Callable[[Chunk], Awaitable[None]]) -> None:
        """Up to its end, or until it is to leave."""
        with self._watch.owing():
            response = await self._begun(ask, request_id)
            try:
                with self._watch.answering():
                    async with aclosing(chunks_of(response, self._watch.speaks)) as chunks:
                        while run.most_bytes is None and (chunk := await self._wait(anext(chunks, None))) is not None:
                            await tell(chunk)
            finally:
                await response.aclose()

    async def embed(self, embedding: Embedding, request_id: str) -> AsyncGenerator[GenerationEvent, None]:
        """See `Embedder.embed`."""
        if not self.is_open:
            raise self._ended()
        asked = request_id, embedding
        left = self._left.take(asked)
        call = left if isinstance(left, ServerCall) else self._begin_embedding(embedding, request_id)
        is_left, text = False, None
        try:
            while text is None:
                try:
                    text = await self._next(call) or ""
                except _Silent:
                    is_left = True  # if nobody wants more after that
                    yield Stalled(f"{self._server} takes requests and does not answer them")
                    is_left = False
        finally:
            if is_left:
                self._left.put(asked, call, call, self._now())
            else:
                await call.end()
        try:
            tokens, prompt_tokens = read_embeddings(text, len(embedding.inputs))
        except ValueError as error:
            raise EngineFailed(self._spec.name, f"what {self._server} sent cannot be read: {error}") from error
        yield PrefillDone(prompt_tokens)
        for token in tokens:
            yield token
        yield Finished(FinishReason.STOP, completion_tokens=0)

    def _begin_embedding(self, embedding: Embedding, request_id: str) -> ServerCall[str]:
        ask = UpstreamRequest(f"{self._server.base_url}/embeddings", embedding_body(self._server.model, embedding), lack=NO_EMBEDDINGS)
        call: ServerCall[str] = ServerCall(sum(map(len, embedding.inputs)), self._now(), is_whole=True)
        call.begin(partial(self._read_whole, ask, request_id))
        return call

    async def _read_whole(self, ask: UpstreamRequest, request_id: str, tell: Callable[[str], Awaitable[None]]) -> None:
        with self._watch.owing():
            response = await self._begun(ask, request_id)
            try:
                await tell(await self._wait(read_text(response, MAX_ANSWER_BYTES)))
                self._watch.speaks()
            finally:
                await response.aclose()

    async def _begun(self, ask: UpstreamRequest, request_id: str) -> httpx.Response:
        """An answer that has begun. A server that refuses an option which changes no answer is asked without it from then on."""
        taken = self._taken[ask.url]
        body = taken.fitted(ask.body)
        response = await self._wait(send(self._client, self._client.build_request("POST", ask.url, json=body, headers=naming(request_id))))
        self._watch.hear()
        if response.is_success:
            return response
        try:
            refused = await self._refusal(response)
        finally:
            await response.aclose()
        if ask.lack and response.status_code in NO_SUCH_WAY:
            raise InvalidField("input", ask.lack) from refused
        if taken.learn(body, refused):
            return await self._begun(ask, request_id)
        raise refused

    async def _next_chunk(self, run: _Run) -> Chunk:
        """The next chunk, or _END: of the stream, or where it breaks once the answer is complete. Raises _Silent."""
        try:
            if run.answer.is_complete:
                return await run.call.next(LAST_WORD_S) or _END
            return await self._next(run.call) or _END
        except (EngineFailed, TimeoutError):
            if not run.answer.is_complete:
                raise
            return _END

    async def _next(self, call: ServerCall[T]) -> T | None:
        """What is said next. Raises _Silent where that takes longer than it should."""
        first_words = self._first_words
        if first_words is None:
            return await call.next()
        while True:
            silent_at = call.silent_at(first_words, self._watch.word_at, is_suspected=self._left.are_unanswered)
            try:
                said = await call.next(max(0.0, silent_at - self._now()))
            except TimeoutError:
                if self._now() < call.silent_at(first_words, self._watch.word_at, is_suspected=self._left.are_unanswered):
                    continue  # others were answered meanwhile
                call.was_silent()
                raise _Silent from None
            call.first_word(first_words, self._now())
            return said

    async def _refusal(self, response: httpx.Response) -> RoostError:
        said = await self._wait(sentence_of(response))
        return refusal(self._spec, response.status_code, said, retry_after_s(response.headers))

    async def _wait(self, awaitable: Awaitable[T], longest_s: float = MAX_WAIT_S) -> T:
        """The awaitable's value, or EngineFailed for every way in which a connection fails. Silence is the client's to notice."""
        name, url = self._spec.name, self._server
        self._waiting += 1
        try:
            return await self._lifeline.wait(awaitable, longest_s)
        except ScopeCancelled:
            raise self._ended() from None
        except (TimeoutError, httpx.ReadTimeout):
            raise EngineFailed(name, f"{url} said nothing for {self._server.timeout_s:g} s") from None
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            why = f"{url} cannot be reached: {message_of(error)}"
            is_lost = not self._watch.is_answering  # else it lives, and only takes no more for now
            if is_lost:
                self._watch.lose(why)
            raise EngineFailed(name, why, is_model_lost=is_lost) from error
        except httpx.HTTPError as error:
            raise EngineFailed(name, f"the connection to {url} broke: {message_of(error)}") from error
        except (NoEvents, EventTooLong) as error:
            raise EngineFailed(name, f"what {url} sent cannot be read: {error}") from error
        finally:
            self._waiting -= 1

    def _ended(self) -> EngineFailed:
        why = self._watch.why_lost
        return EngineFailed(self._spec.name, why or "it was unloaded", is_model_lost=bool(why))

    async def wait_lost(self) -> str:
        """See `LoadedModel.wait_lost`."""
        return await self._watch.wait_lost(self._check_timeouts)

    def _check_timeouts(self) -> None:
        self._left.tidy(self._now())
        self._forwarder.check_timeouts()

    def hang_up(self) -> None:
        """Ends what runs. Idempotent."""
        self._lifeline.cancel()
        self._forwarder.abort(self._ended())
        if self._pool is not None:
            self._pool.close()

    async def close(self) -> None:
        """See `LoadedModel.close`."""
        if not self.is_open:
            return
        self.hang_up()
        await self._left.close()
        call = self._server.residency_call(is_wanted=False)
        if call is not None:
            with contextlib.suppress(httpx.HTTPError):  # a server that is gone holds nothing
                await self._client.post(call[0], json=call[1])
        await self._client.aclose()

    def __repr__(self) -> str:
        return f"<OpenAIModel {self._spec.name} at {self._server}{'' if self.is_open else ', closed'}>"
