"""Report each request: in metrics, traces, the request log, the usage records and the web console."""

import math
import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from roost.client import CallTimedOut
from roost.cluster.errors import InvalidField, NoCapacity, RoostError
from roost.console.snapshots import LAST_DECISIONS
from roost.console.traffic import NEITHER, TrafficWindow
from roost.gateway.http.errors import ApiError
from roost.gateway.metrics import GatewayMetrics, is_failure
from roost.gateway.records.meter import OutputRates, after
from roost.gateway.records.recorder import CallRuns, EndedRun, RequestRecorder, RunningMark, joined_run, runs_of_call
from roost.gateway.requests.request import ServedRequest
from roost.infra.auth.tenants import tenant_of_caller
from roost.infra.records.queries import GATEWAY_LOST, GAVE_UP, NOT_FAILED, REPORT_RUNNING_S
from roost.infra.telemetry.logs import get_logger
from roost.infra.telemetry.metrics import OTHER
from roost.infra.telemetry.tracing import Spans, trace_id

EARLY_REPORT_S: Final = 0.1  # between two reports out of turn, each of which costs the database a transaction
_UNANSWERED: Final = (GAVE_UP, CallTimedOut.reason.lower())
_CUT_SHORT: Final = (*NOT_FAILED, *_UNANSWERED)  # outcomes that the model's server is not to blame for


class RequestReporter:
    """`latest` and `traffic` are for the web console. Without a `recorder`, no usage is recorded."""

    def __init__(
        self, metrics: GatewayMetrics, recorder: RequestRecorder | None, spans: Spans, log_share: float, clock: Callable[[], float]
    ) -> None:
        self.recorder = recorder
        self.latest: deque[ServedRequest] = deque(maxlen=LAST_DECISIONS)  # by start time, newest last
        self.traffic = TrafficWindow()
        self.listed_name: Callable[[str], str] = lambda _: ""  # see ModelDirectory
        self._metrics = metrics
        self._spans = spans
        self._log_share = log_share
        self._clock = clock
        self._log = get_logger().bind()  # an unbound logger is assembled again for every line
        self._rates = OutputRates()
        self._next_early_report = -math.inf

    def record_start(self, served: ServedRequest) -> None:
        served.begin_span(self._spans)
        self.latest.append(served)
        self._metrics.record_start()

    def record_not_admitted(self, served: ServedRequest, error: RoostError) -> None:
        served.keep_error(str(error))
        self._end_run(served, error.reason.lower())

    def log_rejection(self, protocol: str, request_id: str, error: RoostError) -> None:
        """Log and count a request that was rejected before it could run."""
        self.count_rejection(type(error))
        if self._should_log():
            self._log.info("request", request_id=request_id, protocol=protocol, result=error.reason.lower(), why=str(error)[:200])

    def count_rejection(self, kind: type[RoostError]) -> None:
        """Count a request that was rejected before it could run."""
        if runs_of_call.get() is None:  # or its API counts it when it ends
            self.record_unrun(OTHER, kind.reason.lower())

    def record_unrun(self, protocol: str, result: str) -> None:
        """Count a client's request that has failed before its first generation."""
        self._count_result(protocol, "", tenant_of_caller(), result)

    def _count_result(self, protocol: str, model: str, tenant: str, result: str) -> None:
        """Count a client's request, in the same way for the dashboards and the console."""
        self._metrics.record_result(protocol, model, tenant, result)
        self.traffic.record_result(result if result == "ok" or is_failure(result) else NEITHER, self._clock())

    def record_first_token(self, served: ServedRequest) -> None:
        served.first_token_s = self._clock() - served.began_at
        if not served.is_whole:
            self._record_ttft(served, served.first_token_s)

    def _record_ttft(self, served: ServedRequest, seconds: float, *, is_answered: bool = True) -> None:
        if is_answered:
            served.ttft_s = seconds
        if served.is_background:  # its wait says nothing of what a reader feels
            return
        if (call := served.runs_of_call) is not None:
            if call.has_ttft:  # from another choice, or before a rerun
                return
            call.has_ttft = True
        if is_answered:
            self._metrics.record_ttft(served.request.protocol, seconds, served.exemplar)
        else:
            self._metrics.record_unanswered(seconds)
        self.traffic.record_ttft(seconds, self._clock())

    @contextmanager
    def recording_call(self, protocol: str, route: str, request_id: str) -> Iterator[None]:
        """Count and record all generations within the block as one request."""
        runs, result = CallRuns(route), ""
        outside = runs_of_call.set(runs)
        try:
            yield
        except (RoostError, ApiError) as error:
            result = early_result_of(error)
            raise
        finally:
            runs_of_call.reset(outside)
            if runs:
                self.record_call(runs, route, request_id)
            elif result:
                self.record_unrun(protocol, result)

    def record_call(self, runs: Sequence[EndedRun], route: str = "", request_id: str = "") -> None:
        """Count and record a client's request, which consisted of these generations."""
        run = joined_run(runs)
        tenant, used = "" if run.caller is None else run.caller.tenant, run.used
        if not (run.is_background and run.outcome == NoCapacity.reason.lower()):  # that is how such work is slowed down
            self._count_result(run.route, run.known_model, tenant, run.outcome)
        if run.outcome in _CUT_SHORT and run.known_model and not run.is_background:  # also a client that has given up waiting
            self._metrics.record_waits(run.known_model, tenant, used.queued_s, used.load_s, used.prefill_s if run.is_prefill_seen else None)
        if run.outcome == "ok":
            token_s = used.decode_s / (used.output_tokens - 1) if used.output_tokens > 1 else 0.0
            self.traffic.record_tokens(used.prompt_tokens, used.cached_tokens, token_s, self._clock())
        if self.recorder is not None:
            self.recorder.record(run, route, request_id)

    def _should_log(self) -> bool:
        return random.random() < self._log_share  # noqa: S311 - log sampling

    def report_running(self, running: Iterable[ServedRequest]) -> None:
        """Report what each request has used so far, so that it counts even if this gateway is killed."""
        if self.recorder is None or not self.recorder.takes_reports:
            return
        now = self._clock()
        calls: dict[RunningMark, list[ServedRequest]] = {}
        for served in running:
            calls.setdefault(served.mark, []).append(served)
        for mark, parts in calls.items():
            if mark.run_id or now - parts[0].began_at >= REPORT_RUNNING_S:
                self._report(self.recorder, parts, now)

    def report_fast_stream(self, served: ServedRequest, running: Iterable[ServedRequest]) -> None:
        """Report a stream at once, because most of its output has come since its last report."""
        served.report_at_tokens, now = 2 * served.tokens, self._clock()
        if self.recorder is None or served.is_whole or now < self._next_early_report or not self.recorder.takes_reports:
            return
        self._next_early_report = now + EARLY_REPORT_S
        self._report(self.recorder, [each for each in running if each.mark is served.mark] or [served], now)
        self.recorder.send_now()

    def _report(self, recorder: RequestRecorder, parts: Sequence[ServedRequest], now: float) -> None:
        """Report one request, given its running generations."""
        mark, ended = parts[0].mark, parts[0].runs_of_call
        run = joined_run([*(self._run_of(each, "cancelled", now) for each in parts), *(ended or ())])
        if mark.run_id or run.used.prompt_tokens or run.used.output_tokens:
            lost = run._replace(outcome=GATEWAY_LOST, error="", mark=mark)
            recorder.report_running(lost, mark, "" if ended is None else ended.route)
        for each in parts:
            each.report_at_tokens = max(each.report_at_tokens, 2 * each.tokens)

    def _run_of(self, served: ServedRequest, outcome: str, now: float) -> EndedRun:
        """Describe a generation as if it ended now."""
        request = served.request
        used = served.meter.used(
            request.forward,
            served.tokens,
            served.first_token_s,
            now,
            has_failed=outcome not in _CUT_SHORT,
            tokens_per_s=self._rates.of(served.model),
            max_tokens=request.options.get("max_tokens", 0),
            is_held=served.is_background,
        )
        at, models = time.time() - (now - served.began_at), (request.model, served.model)
        for replaced in served.replaces:
            at, used = min(at, replaced.at), after(replaced.used, used, is_ok=outcome == "ok")
        has_ended_prefill = used.decode_s > 0 or (outcome == "ok" and used.output_tokens <= 1)
        return EndedRun(
            at,
            served.caller,
            request.request_id,
            request.protocol,
            *models,
            served.worker_id,
            outcome,
            used,
            request.prompt_index,
            served.is_background,
            served.error,
            self.listed_name(served.model) or (served.model if served.worker_id else ""),
            is_prefill_seen=has_ended_prefill or (served.first_token_s >= 0 and not served.is_whole),
            mark=served.mark,
        )

    def _end_run(self, served: ServedRequest, outcome: str) -> None:
        meter, now = served.meter, self._clock()
        if meter.completed is not None:
            self._rates.record(served.model, meter.completed)
        run = self._run_of(served, outcome, now)
        meter.end()
        if outcome == "ok" and served.tokens and served.is_whole and run.is_prefill_seen:
            self._record_ttft(served, run.used.queued_s + run.used.load_s + run.used.prefill_s)
        elif outcome in _UNANSWERED and served.ttft_s < 0:
            self._record_ttft(served, now - served.began_at, is_answered=False)
        if served.runs_of_call is None:
            self.record_call((run,))
        else:
            served.runs_of_call.append(run)

    def record_end(self, served: ServedRequest, result: str, *, falls_back: bool) -> None:
        self._end_run(served, served.rejection or result)
        served.end(result)
        if falls_back:  # the next attempt is counted instead
            self._metrics.withdraw_start()
            if served in self.latest:
                self.latest.remove(served)
            return
        request, seconds = served.request, self._clock() - served.began_at
        self._metrics.record_end(request.protocol, tokens=served.tokens, resumes=served.resumes)
        if not served.is_background:
            self._metrics.record_latency(request.protocol, seconds, served.exemplar)
        if served.model != request.model:
            self._metrics.record_group_choice(request.model, served.model, result)
        if not self._should_log():
            return
        self._log.info(
            "request",
            request_id=request.request_id,
            trace_id=trace_id(served.traceparent),
            protocol=request.protocol,
            tenant=served.tenant,
            user=request.user,
            model=served.model,
            **({} if served.model == request.model else {"group": request.model}),
            worker_id=served.worker_id,
            action=served.action,
            attempts=served.attempts,
            resumes=served.resumes,
            tokens=served.tokens,
            first_token_s=round(served.first_token_s if served.ttft_s < 0 else served.ttft_s, 4),
            seconds=round(seconds, 4),
            result=result,
        )


def early_result_of(error: RoostError | ApiError) -> str:
    """Return the result in the metrics of a request that has failed before its first generation."""
    if isinstance(error, ApiError):
        return "invalid_field" if error.status < 500 else RoostError.reason.lower()
    return (InvalidField if isinstance(error, InvalidField) else error).reason.lower()
