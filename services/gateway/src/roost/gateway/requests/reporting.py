"""Report each request: in metrics, traces, the request log, the usage records and the web console."""

from __future__ import annotations

import random
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from roost.client import (
    CallTimedOut,
)
from roost.client.forwarding import Forward
from roost.cluster.embedding import Embedding
from roost.cluster.errors import RoostError
from roost.console.snapshots import LAST_DECISIONS
from roost.console.traffic import TrafficWindow
from roost.gateway.metrics import GatewayMetrics
from roost.gateway.records.estimates import OutputRates
from roost.gateway.records.meter import after
from roost.gateway.records.recorder import EndedRun, RequestRecorder
from roost.gateway.requests.request import ServedRequest
from roost.service.records.queries import NOT_FAILED
from roost.service.telemetry.logs import get_logger
from roost.service.telemetry.tracing import Spans, trace_id

_CUT_SHORT: Final = (*NOT_FAILED, CallTimedOut.reason.lower())  # outcomes that the model's server is not to blame for


class RequestReporter:
    """`latest` and `traffic` are for the web console. Without a `recorder`, no usage is recorded."""

    def __init__(
        self, metrics: GatewayMetrics, recorder: RequestRecorder | None, spans: Spans, log_share: float, clock: Callable[[], float]
    ) -> None:
        self.recorder = recorder
        self.latest: deque[ServedRequest] = deque(maxlen=LAST_DECISIONS)  # by start time, newest last
        self.traffic = TrafficWindow()
        self._metrics = metrics
        self._spans = spans
        self._log_share = log_share
        self._clock = clock
        self._log = get_logger().bind()  # an unbound logger is assembled again for every line
        self._rates = OutputRates()

    def record_start(self, served: ServedRequest) -> None:
        served.begin_span(self._spans)
        self.latest.append(served)
        self._metrics.record_start()

    def record_not_admitted(self, served: ServedRequest, error: RoostError) -> None:
        self.count_rejection(type(error))
        served.keep_error(str(error))
        self._write_record(served, error.reason.lower())

    def log_rejection(self, protocol: str, request_id: str, error: RoostError) -> None:
        """Log a request that was rejected before it could run, and count it in the web console's error rate."""
        self.count_rejection(type(error))
        if self._should_log():
            self._log.info("request", request_id=request_id, protocol=protocol, result=error.reason.lower(), why=str(error)[:200])

    def count_rejection(self, kind: type[RoostError]) -> None:
        self.traffic.record_result(kind.reason.lower(), self._clock())

    def record_first_token(self, served: ServedRequest) -> None:
        now, prompt = self._clock(), served.request.prompt
        served.first_token_s = now - served.began_at
        if served.is_background:  # its wait says nothing about the cluster's health
            return
        self._metrics.record_ttft(served.request.protocol, served.first_token_s, served.exemplar)
        # An embedding has no tokens, and a model server's response that is not streamed hides when its first token came.
        if prompt.http.is_stream if isinstance(prompt, Forward) else not isinstance(prompt, Embedding):
            self.traffic.record_ttft(served.first_token_s, now)

    def _should_log(self) -> bool:
        return random.random() < self._log_share  # noqa: S311 - log sampling

    def _write_record(self, served: ServedRequest, outcome: str) -> None:
        if self.recorder is None:
            return
        request, meter, now = served.request, served.meter, self._clock()
        if meter.completed is not None:
            self._rates.record(served.model, meter.completed)
        used = meter.used(
            request.prompt,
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
        run = EndedRun(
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
        )
        if served.runs_of_call is None:
            self.recorder.record((run,))
        else:
            served.runs_of_call.append(run)

    def record_end(self, served: ServedRequest, result: str, *, falls_back: bool) -> None:
        self._write_record(served, served.rejection or result)
        served.end(result)
        if falls_back:  # the next attempt is counted instead
            self._metrics.withdraw_start()
            if served in self.latest:
                self.latest.remove(served)
            return
        self.traffic.record_result(served.rejection or result, self._clock())
        request, seconds = served.request, self._clock() - served.began_at
        self._metrics.record_end(request.protocol, served.tenant, result, tokens=served.tokens, resumes=served.resumes)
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
            first_token_s=round(served.first_token_s, 4),
            seconds=round(seconds, 4),
            result=result,
        )
