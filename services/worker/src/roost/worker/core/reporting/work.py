"""Follow the requests inside each model's server, to report its work and to time it apart from its queue.

A server prefills in order of arrival, and then decodes the request in a batch:

    request A   |== prefill ==|--- decode --------------------|
    request B       |.. waits |== prefill ==|--- decode ---------|
                                            <----- quiet ------->

- A prefill is timed by the server, or else by the TTFT of a request that waited for nothing.
- Decode steps are timed only while the server is quiet, because a prefill delays them.
- The rest of a TTFT is a wait inside the server, for a slot or for KV cache. It counts as work ahead of the next request.
- Each predicted wait is checked against the observed one, because some servers run requests side by side (`ServerWaits`).
- A response that is not streamed shows no first token, so its prefill is taken to end as predicted.
"""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from roost.cluster.prefix import MIN_SAVED_TOKENS
from roost.cluster.replica import Replica
from roost.cluster.work import MAX_COUNTED_REQUESTS, MAX_NUMBER, ModelWork, ServerSpeeds, TypicalRequest
from roost.worker.core.jobs import Job
from roost.worker.core.measurements import OUTLIER_RATIO, ExpectedPrompt, KnownPrompt, ServerWaits, TokenSizeMeter, counted, estimated
from roost.worker.core.reporting.conversations import RestingConversations
from roost.worker.core.reporting.hidden_cache import HiddenCache, TimedPrefill
from roost.worker.core.reporting.speeds import SpeedMeter
from roost.worker.core.timings import MAX_TIMED_MODELS, UNMEASURED, MeasuredTimes

MIN_TIMED_PROMPT_TOKENS: Final = MIN_SAVED_TOKENS  # below this, the TTFT is mostly fixed overhead
MIN_TIMED_STEPS: Final = 4
QUIET_PREFILL_S: Final = 0.005  # so little is always pending in a large batch of short prompts
MIN_QUIET_SHARE: Final = 0.6  # of a response's time, for its steps to be timed
PROMPT_TOKENS_PER_OUTPUT_TOKEN: Final = 50  # that take the same time; an assumption, between a CPU's ratio and a large GPU's
UNMEASURED_TOKEN_S: Final = 1e-4  # a GPU's prefill, which is the least that a prompt costs
TYPICAL_REQUESTS: Final = 100  # that the typical request is averaged over
MIN_CONVERSATIONS: Final = 0.05  # fewer are reported as none
IDLE_HALF_LIFE_S: Final = 600.0  # of the count of requests that the measurements rest on, so that schedulers try an unused server again
MIN_RECHECK_S: Final = 0.5
RECHECK_SHARE: Final = 0.25  # of a fading figure's time, after which it is reported anew


class _Quiet(NamedTuple):
    """The time in which a server has had no prefill, and the integrals of its batch over that time."""

    seconds: float = 0.0
    request_s: float = 0.0
    token_s: float = 0.0


@dataclass(slots=True)
class _Request:
    known: KnownPrompt
    prompt: ExpectedPrompt
    prefill_s: float  # as predicted
    ahead_s: float  # the work before it, if the server takes its requests in order
    began_at: float
    ended_before: int  # the server's count of ended requests when it began
    has_waited: bool  # behind another prefill, or maybe for another request's end
    is_alone: bool  # the server was empty
    first_token_at: float = -1.0
    at_front_s: float = 0.0  # the part of its TTFT after the previous first token
    unblocked_s: float = 0.0  # the part of that after the last end of a request, which was prefill for certain
    quiet: _Quiet | None = None  # at its first token


class _Server:
    """The requests and measurements of one replica."""

    def __init__(self) -> None:
        self.meter = SpeedMeter()
        self.hidden_cache = HiddenCache(self.meter)
        self.token_size = TokenSizeMeter()
        self.waits = ServerWaits()
        self.resting = RestingConversations()
        self.typical = TypicalRequest()
        self.requests: dict[Job, _Request] = {}
        self.pending: dict[Job, _Request] = {}  # those without a first token, oldest first
        self.pending_s = 0.0
        self.unseen_until = -math.inf  # when the prefills of the unstreamed requests should end
        self.unseen_s = 0.0  # all of those prefills together
        self.front_since = 0.0  # when the oldest pending request's turn came
        self.batch_tokens = 0
        self.shared_tokens = 0
        self.ended = 0
        self.ended_at = -math.inf
        self.served = 0
        self.counted_at = 0.0  # when `typical.requests` last changed
        self.next_turns = 0
        self.wholes = 0  # requests without output tokens that ran alone
        self.whole_s = 0.0  # their mean time
        self.quiet = _Quiet()
        self._as_of = 0.0

    def advance(self, now: float) -> None:
        if self.requests and self.pending_s <= QUIET_PREFILL_S:
            seconds = max(0.0, now - max(self._as_of, self.unseen_until))
            quiet = self.quiet
            self.quiet = _Quiet(
                quiet.seconds + seconds, quiet.request_s + seconds * len(self.requests), quiet.token_s + seconds * self.batch_tokens
            )
        self._as_of = now

    def leave_pending(self, job: Job, now: float) -> None:
        request = self.pending.pop(job)
        self.pending_s = self.pending_s - request.prefill_s if self.pending else 0.0
        request.at_front_s = max(0.0, now - max(request.began_at, self.front_since))
        request.unblocked_s = max(0.0, min(request.at_front_s, now - self.ended_at, now - self.unseen_until))
        self.front_since = now

    def in_order_s(self, now: float) -> float:
        """Return the time until every request has its first token, if they are taken in order."""
        unseen_s = max(0.0, self.unseen_until - now)
        if not self.pending:
            return unseen_s
        wait_s = self.waits.slot_wait_s(now)
        front = next(iter(self.pending.values()))
        done_s = max(0.0, min(now - self.front_since, front.prefill_s + wait_s))
        return unseen_s + max(0.0, self.pending_s + wait_s * len(self.pending) - done_s)

    def overdue_s(self, now: float) -> float:
        """Return by how much the oldest pending request is overdue. It is expected to take that much longer still."""
        if not self.pending:
            return 0.0
        front = next(iter(self.pending.values()))
        expected_s = front.prefill_s + self.waits.slot_wait_s(now) + self.waits.latency_s(now)
        return max(0.0, now - self.front_since - OUTLIER_RATIO * expected_s - MIN_RECHECK_S)

    def expect(self, known: KnownPrompt, *, is_hashed: bool) -> ExpectedPrompt:
        """Return the tokens of a prompt. An embedder's input of unknown size is taken to be typical."""
        if not known.length and self.typical.answer_tokens < 1.0:
            return ExpectedPrompt(round(self.typical.prompt_tokens))
        if known.length and not (is_hashed or self.token_size.reported_bytes):  # it may be a recording
            return ExpectedPrompt()
        return estimated(known, self.token_size.size)


class WorkTracker:
    """Measures each replica's work, and records its speeds in `times`. Background requests are left out."""

    def __init__(self, times: MeasuredTimes) -> None:
        self._times = times
        self._servers: dict[Replica, _Server] = {}  # least recently used first

    def begin(self, job: Job, known: KnownPrompt, now: float) -> None:
        """Record that a request has gone to its server."""
        server = self._server_of(job.replica)
        if job.is_background or job in server.requests:
            return
        is_alone = not server.requests
        server.advance(now)
        server.resting.wake(job.held_id, now)
        prompt = server.expect(known, is_hashed=not job.input_bytes)
        speeds = server.meter.speeds
        prefill_s = speeds.prefill_s(prompt.cached_tokens, prompt.tokens)
        if not speeds.token_s:
            token_s = self._times.timings.get(job.model, UNMEASURED).prompt_token_s or UNMEASURED_TOKEN_S
            prefill_s = token_s * (prompt.tokens - prompt.cached_tokens)
        has_waited = bool(server.pending) or now < server.unseen_until
        request = _Request(known, prompt, prefill_s, server.in_order_s(now), now, server.ended, has_waited, is_alone=is_alone)
        server.requests[job] = request
        if job.is_unstreamed:
            server.unseen_s += prefill_s
            server.unseen_until = max(now, server.unseen_until) + prefill_s
        else:
            if not server.pending:
                server.front_since = max(now, server.unseen_until)
            server.pending[job] = request
            server.pending_s += prefill_s
        server.batch_tokens += prompt.tokens
        server.shared_tokens += prompt.shared_tokens

    def restart(self, job: Job, now: float) -> None:
        """Record that a request goes to its server only now, after a restart of that or the load of an adapter."""
        server = self._servers.get(job.replica)
        request = None if server is None else server.requests.get(job)
        if request is not None and request.first_token_at < 0:
            request.began_at = now

    def first_token(self, job: Job, now: float) -> float:
        """Record a request's first token. Return the seconds by which that shortens the work ahead."""
        server = self._servers.get(job.replica)
        request = None if server is None else server.requests.get(job)
        if server is None or request is None or request.first_token_at >= 0:
            return 0.0
        server.advance(now)
        request.first_token_at = now
        request.has_waited |= server.ended != request.ended_before
        request.quiet = server.quiet
        if job not in server.pending:
            return 0.0
        server.leave_pending(job, now)
        return request.prefill_s + server.waits.slot_wait_s(now)

    def end(self, job: Job, now: float, *, is_ok: bool, is_beside_background: bool) -> None:
        """Record that a request has left its server, and learn from it."""
        server = self._servers.get(job.replica)
        if server is None or job not in server.requests:
            return
        has_first_token = server.requests[job].first_token_at >= 0
        self.first_token(job, now)
        server.advance(now)
        request = server.requests.pop(job)
        server.batch_tokens -= request.prompt.tokens
        server.shared_tokens -= request.prompt.shared_tokens
        server.ended += 1
        server.ended_at = now
        if job.is_unstreamed:
            server.unseen_s = max(0.0, server.unseen_s - request.prefill_s)
            server.unseen_until = min(server.unseen_until, now + server.unseen_s)
        if not server.requests:
            server.unseen_until = -math.inf
            server.unseen_s = 0.0
        if not is_ok or job.has_failed:
            if has_first_token or not job.is_unstreamed:
                own_s = request.prefill_s + server.waits.latency_s(now)
                server.waits.confirm(request.ahead_s, request.first_token_at - request.began_at - own_s, now)
            return
        self._learn(server, request, job, now, is_timed=not is_beside_background)

    def _learn(self, server: _Server, request: _Request, job: Job, now: float, *, is_timed: bool) -> None:
        server.meter.age(now)
        prompt = counted(request.known, job.prompt_tokens or server.token_size.size.tokens(request.known.length))
        if job.prompt_tokens or job.input_bytes:
            server.token_size.record(request.known.length, prompt.tokens)
        if job.held_id >= 0:
            server.resting.add(job.held_id, max(0, max(job.tokens, prompt.tokens) - prompt.shared_tokens), now)
        start = min(prompt.tokens, job.cached_tokens if job.cached_tokens >= 0 else prompt.cached_tokens)
        speeds = server.meter.speeds
        _check_wait(server, request, job, speeds.prefill_s(start, prompt.tokens), now)
        if not (job.answer_tokens or job.may_cache_prompt or job.prompt_token_s):
            _time_whole(server, request, prompt.tokens, now)
        elif is_timed:
            self._time_prefill(server, request, job, start, prompt.tokens, now)
            if job.is_one_piece:
                _time_one_piece(server, request, job, speeds, start)
            else:
                _time_decode(server, request, job, now)
        _count_request(server, prompt, job, is_next_turn=request.known.is_next_turn)
        server.counted_at = now
        self._times.record_work(job.replica.key, server.meter.speeds, server.typical)

    def unloaded(self, replica: Replica) -> None:
        """Forget the resting conversations of a model that has lost its cache."""
        server = self._servers.get(replica)
        timing = self._times.timings.get(replica.model, UNMEASURED)
        if server is not None and not (timing.kv_token_bytes or timing.keeps_kv_in_ram):
            server.resting = RestingConversations()

    def forget_speeds(self, replica: Replica) -> None:
        """Measure a model anew, because it has moved to another kind of device."""
        self._servers.pop(replica, None)
        self._times.forget_requests(replica.key)

    def work(self, replica: Replica, cache_tokens: int, now: float) -> tuple[ModelWork | None, float]:
        """Return the model's work, or None if it has had none, and when time alone will have changed that."""
        server = self._servers.get(replica)
        if server is None:
            return None, math.inf
        resting = server.resting
        resting.advance(now)
        is_resting = resting.count >= MIN_CONVERSATIONS
        waits = server.waits
        prefill_s = round(waits.queued_share * (server.in_order_s(now) + server.overdue_s(now)), 3)
        conversations = len(server.requests) + (resting.count if is_resting else 0.0)
        tokens = server.batch_tokens - server.shared_tokens + (resting.tokens if is_resting else 0.0)
        sizes = server.batch_tokens, cache_tokens, round(conversations, 2), round(min(MAX_NUMBER, tokens))
        work = ModelWork(prefill_s, *sizes, round(1.0 - waits.queued_share, 2), round(waits.confirmed_s(now), 1))
        if prefill_s > MIN_RECHECK_S or server.pending:
            return work, now + max(MIN_RECHECK_S, RECHECK_SHARE * min(prefill_s, resting.fade_s))
        return work, now + RECHECK_SHARE * resting.fade_s if is_resting else math.inf

    def age(self, now: float) -> None:
        """Age the speeds of the servers that are not used, and give their measurements less weight."""
        for replica, server in self._servers.items():
            before = server.meter.speeds, server.typical
            server.meter.age(now)
            if server.typical.requests > 1 and now >= server.counted_at + IDLE_HALF_LIFE_S and not server.requests:
                server.typical = server.typical._replace(requests=server.typical.requests // 2)
                server.counted_at = now
            if before != (server.meter.speeds, server.typical):
                self._times.record_work(replica.key, server.meter.speeds, server.typical)

    def _server_of(self, replica: Replica) -> _Server:
        server = self._servers.pop(replica) if replica in self._servers else _Server()
        self._servers[replica] = server
        if len(self._servers) > MAX_TIMED_MODELS:
            idle = [name for name, each in self._servers.items() if not each.requests and each is not server]
            if idle:
                del self._servers[idle[0]]
        return server

    def _time_prefill(self, server: _Server, request: _Request, job: Job, start: int, prompt_tokens: int, now: float) -> None:
        tokens = prompt_tokens - start
        earlier_token_s = self._times.timings.get(job.model, UNMEASURED).prompt_token_s
        if earlier_token_s and tokens > 0 and job.cached_tokens < 0 and not (server.meter.speeds.token_s or job.prompt_token_s):
            server.hidden_cache.assume(start, prompt_tokens, earlier_token_s * tokens)
        speeds = server.meter.speeds
        if not (job.is_one_piece or job.is_unstreamed) and (speeds.token_s or tokens < MIN_TIMED_PROMPT_TOKENS):
            self._time_wait(server, request, job, request.at_front_s - speeds.prefill_s(start, prompt_tokens), now)
        if tokens < MIN_TIMED_PROMPT_TOKENS or job.is_restored:
            return
        if job.prompt_token_s:
            server.meter.record_prefill(start, prompt_tokens, job.prompt_token_s * tokens)
        else:
            self._time_by_ttft(server, request, job, start, prompt_tokens)

    def _time_wait(self, server: _Server, request: _Request, job: Job, beyond_prefill_s: float, now: float) -> None:
        waits = server.waits
        if request.is_alone:
            waits.record_latency(beyond_prefill_s, now)
            return
        speeds, typical = server.meter.speeds, server.typical
        request_s = typical.answer_tokens * speeds.decode_s(1, typical.prompt_tokens) or self._times.expected_service_s(job.model)
        # A latency passes while the request waits for those before it.
        latency_s = max(0.0, waits.latency_s(now) - (request.first_token_at - request.began_at - request.at_front_s))
        waits.record_slot_wait(beyond_prefill_s - latency_s, request_s, now)

    def _time_by_ttft(self, server: _Server, request: _Request, job: Job, start: int, end: int) -> None:
        speeds = server.meter.speeds
        seconds = request.first_token_at - request.began_at
        if job.is_one_piece:
            seconds *= _prefill_share(speeds, start, end, job.answer_tokens - 1)
        if job.cached_tokens < 0:
            at_most_s = min(seconds, request.at_front_s or seconds)
            at_least_s = min(at_most_s, request.unblocked_s) if request.has_waited else at_most_s
            probable_start = server.hidden_cache.start_of(TimedPrefill(start, end, request.known.is_next_turn, at_least_s, at_most_s))
            if probable_start is None:
                return
            start = probable_start
        # With a wait, the time is only an upper bound. It still helps if there is no better figure.
        if request.has_waited and speeds.token_s and seconds >= speeds.prefill_s(start, end):
            return
        if job.may_cache_prompt:
            self._times.record_prefill(job.model, seconds / (end - start), may_be_cached=job.cached_tokens < 0)
        server.meter.record_prefill(start, end, seconds)


def _prefill_share(speeds: ServerSpeeds, start: int, prompt_tokens: int, steps: int) -> float:
    """Return the share of an unstreamed response's time that was prefill. Requests of different shapes correct it over time."""
    if steps <= 0:
        return 1.0
    if not (speeds.token_s and speeds.step_s):
        return (prompt_tokens - start) / (prompt_tokens - start + PROMPT_TOKENS_PER_OUTPUT_TOKEN * steps)
    prefill_s = speeds.prefill_s(start, prompt_tokens)
    return prefill_s / (prefill_s + steps * speeds.decode_s(1, prompt_tokens))


def _time_one_piece(server: _Server, request: _Request, job: Job, speeds: ServerSpeeds, start: int) -> None:
    """Time the steps of an unstreamed response that had the server to itself. `speeds` are those from before it."""
    steps = job.answer_tokens - 1
    if steps < MIN_TIMED_STEPS or not request.is_alone or request.has_waited or server.requests:
        return
    end = job.prompt_tokens or request.prompt.tokens
    total_s = request.first_token_at - request.began_at
    prefill_s = job.prompt_token_s * (end - start) or total_s * _prefill_share(speeds, start, end, steps)
    if prefill_s < total_s:
        server.meter.record_decode(steps, (total_s - prefill_s) / steps, 1, request.prompt.tokens)


def _time_decode(server: _Server, request: _Request, job: Job, now: float) -> None:
    before, steps = request.quiet, job.answer_tokens - 1
    if before is None or steps < MIN_TIMED_STEPS:
        return
    quiet_s = server.quiet.seconds - before.seconds
    if quiet_s <= MIN_QUIET_SHARE * (now - request.first_token_at):
        return
    requests = (server.quiet.request_s - before.request_s) / quiet_s
    batch_tokens = (server.quiet.token_s - before.token_s) / quiet_s
    server.meter.record_decode(steps, quiet_s / steps, requests, batch_tokens)


def _check_wait(server: _Server, request: _Request, job: Job, prefill_s: float, now: float) -> None:
    """Compare the time until a request's first output with what it would have taken alone, if the speeds can tell that."""
    if not request.ahead_s:
        return
    own_s = prefill_s + server.waits.latency_s(now)
    if job.is_one_piece:
        own_s += max(1, job.answer_tokens) * server.meter.speeds.decode_s(1, job.prompt_tokens)
    if prefill_s or (own_s and request.prompt.tokens < MIN_TIMED_PROMPT_TOKENS):
        server.waits.check(request.ahead_s, request.first_token_at - request.began_at - own_s, own_s, now)


def _time_whole(server: _Server, request: _Request, tokens: int, now: float) -> None:
    """Count a long input to embed or transcribe as a prefill, and any other as one step. Only the mean of many steps is a speed."""
    if server.typical.answer_tokens >= 1.0:
        return
    if tokens >= MIN_TIMED_PROMPT_TOKENS:
        seconds = now - request.began_at
        # Beside other requests, the time is only an upper bound.
        if request.is_alone or not 0 < server.meter.speeds.prefill_s(0, tokens) <= seconds:
            server.meter.record_prefill(0, tokens, seconds)
        return
    if not request.is_alone:
        return
    server.wholes += 1
    server.whole_s += (now - request.began_at - server.whole_s) / min(server.wholes, TYPICAL_REQUESTS)
    if server.wholes >= MAX_COUNTED_REQUESTS:
        server.meter.record_decode(1, server.whole_s, 1, 0)


def _count_request(server: _Server, prompt: ExpectedPrompt, job: Job, *, is_next_turn: bool) -> None:
    server.served += 1
    prompt_tokens = prompt.tokens
    share, before = 1.0 / min(server.served, TYPICAL_REQUESTS), server.typical
    new_tokens = max(0, prompt_tokens - max(prompt.cached_tokens, job.cached_tokens))
    turn_tokens = before.turn_tokens
    if is_next_turn:
        server.next_turns += 1
        turn_tokens += (prompt.tokens - prompt.cached_tokens - turn_tokens) / min(server.next_turns, TYPICAL_REQUESTS)
    server.typical = TypicalRequest(
        min(before.requests + 1, MAX_COUNTED_REQUESTS),
        before.prompt_tokens + share * (min(MAX_NUMBER, prompt_tokens) - before.prompt_tokens),
        before.new_tokens + share * (min(MAX_NUMBER, new_tokens) - before.new_tokens),
        before.answer_tokens + share * (min(MAX_NUMBER, max(0, job.answer_tokens)) - before.answer_tokens),
        before.return_share + share * (is_next_turn - before.return_share),
        turn_tokens,
        server.token_size.reported_bytes,
    )
