"""Encode the entries of a scheduler's replay log as JSON lines.

Worker state reports and model lists are written as changes from earlier ones in the same file. Every key and column name is a literal, here
and in the readers, so renaming a Python field does not change the format.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from json import JSONEncoder
from typing import Final, cast

from roost.cluster.decision import Decision
from roost.cluster.replica import replicas_to_wire, to_wire_name
from roost.cluster.tracking.worker_entry import ViewSnapshot, WorkerEntry
from roost.cluster.worker_state import CatalogueModel, WorkerState
from roost.scheduler import inputs
from roost.scheduler.placer import PlacerSnapshot
from roost.scheduler.queueing.model_queue import ModelQueueSnapshot
from roost.scheduler.recording import events
from roost.scheduler.recording.catalogue_json import catalogue_to_json
from roost.scheduler.recording.request_json import request_to_json
from roost.scheduler.recording.state_json import ACTION, LIVENESS, Fields, Json, counters_to_json, failing_to_json, state_to_json

FORMAT: Final = 2
MARK: Final = "roost_recording"  # the first key of the first line
_to_text = JSONEncoder(ensure_ascii=False, separators=(",", ":"), check_circular=False).encode


class RecordingWriter:
    """Encodes the entries of a scheduler's replay log as JSON lines. Call `first_lines` to start each file. Not thread-safe."""

    def __init__(self) -> None:
        self._reports: dict[str, WorkerState] = {}
        self._catalogues: dict[tuple[CatalogueModel, ...], int] = {}
        self._encoders: Mapping[type, Callable[..., Fields]] = {
            inputs.Reported: self._encode_report,
            inputs.Gossiped: self._encode_gossip,
            inputs.StreamLost: lambda item: {"op": "stream_lost", "node_id": item.node_id, "epoch": item.epoch, "stream": item.stream},
            inputs.StreamEnded: lambda item: {"op": "stream_ended", "node_id": item.node_id, "epoch": item.epoch, "stream": item.stream},
            inputs.LivenessUpdate: _liveness,
            inputs.Forgotten: lambda item: {"op": "forget", "node_id": item.node_id},
            inputs.RemoteDemand: lambda item: {"op": "asked_elsewhere", "node_id": item.node_id, "rates": item.rates},
            inputs.TimePassed: lambda _: {"op": "time"},
            inputs.ReportTimeoutCheck: lambda item: {"op": "silence", "expected_interval_s": item.expected_interval_s},
            inputs.CatalogueChanged: lambda item: {"op": "catalogue", "catalogue": catalogue_to_json(item.catalogue)},
            inputs.Stopping: lambda item: {"op": "stop", "name": item.name},
        }

    def line(self, event: events.Event) -> str:
        """Encode an event as one line, including the newline."""
        match event:
            case events.RecordedEvent(update, now, answers):
                fields = {**self._encoders[type(update)](update), "now": now, **_answers(answers)}
            case events.RecordedRequest(request, now, answer):
                fields = {"op": "ask", "request": request_to_json(request), "now": now, **_result_or_ticket(answer)}
            case events.RecordedDryRun(request, now, answer):
                fields = {"op": "preview", "request": request_to_json(request), "now": now, **_result_or_ticket(answer)}
            case events.RecordedCancel(number, now):
                fields = {"op": "give_up", "ticket": number, "now": now}
            case events.RecordedTimer(now, answers):
                fields = {"op": "timer", "now": now, **_answers(answers)}
        return _to_text(fields) + "\n"

    def first_lines(self, header: events.RecordingHeader) -> str:
        """Encode a log file's 2 header lines: the scheduler's configuration and state. Later lines are encoded as changes to this state."""
        known = header.state
        self._reports = {entry.node_id: entry.state for entry in known.view.entries}
        self._catalogues = {catalogue.source: number for number, catalogue in enumerate(known.view.shared)}
        state: Fields = {
            "op": "state",
            "view": self._view(known.view),
            "placer": _placer(known.placer),
            "lines": [_queue(queue) for queue in known.queues],
            "given": known.last_ticket,
        }
        return f"{_to_text(_head(header))}\n{_to_text(state)}\n"

    def _view(self, view: ViewSnapshot) -> Fields:
        return {
            "dead_after_s": view.dead_after_s,
            "forget_after_s": view.forget_after_s,
            "max_workers": view.max_workers,
            "own": catalogue_to_json(view.own),
            "shared": [catalogue_to_json(each.source) for each in view.shared],
            "seen": catalogue_to_json(view.seen),
            "entries": [self._entry(entry) for entry in view.entries],
            "alive": view.alive,
            "dead": view.dead,
            "now": view.now,
            "advanced_at": view.advanced_at,
            "silence_counts_from": view.silence_counts_from if math.isfinite(view.silence_counts_from) else None,
            "settle_s": view.settle_s,
            "settled_at": view.settled_at,
            "version": view.version,
        }

    def _entry(self, entry: WorkerEntry) -> Fields:
        return {
            "state": state_to_json(entry.state, None),
            "liveness": LIVENESS.write(entry.liveness),
            "received_at": entry.received_at,
            "is_streamed": entry.is_streamed,
            "stream": entry.stream,
            "catalogue": None if entry.catalogue is None else self._catalogues[entry.catalogue.source],
            "earlier_epochs": counters_to_json(entry.earlier_epochs),
        }

    def _encode_report(self, item: inputs.Reported) -> Fields:
        fields: Fields = {"op": "report", **self._state(item.state)}
        if item.is_streamed:
            fields["stream"] = item.stream
        return fields

    def _encode_gossip(self, item: inputs.Gossiped) -> Fields:
        times: Fields = {"written_at": item.written_at, "arrived_before": item.arrived_before}
        return {"op": "told", **self._state(item.state), "liveness": LIVENESS.write(item.liveness), **times}

    def _state(self, state: WorkerState) -> Fields:
        fields = state_to_json(state, self._reports.get(state.node_id))
        if state.catalogue is not None:
            known = self._catalogues.get(state.catalogue)
            if known is None:
                known = self._catalogues[state.catalogue] = len(self._catalogues)
                fields["catalogue"] = catalogue_to_json(state.catalogue)
            else:
                fields["catalogue"] = known
        self._reports[state.node_id] = state
        return fields


def _liveness(item: inputs.LivenessUpdate) -> Fields:
    fields: Fields = {"op": "judge", "node_id": item.node_id, "liveness": LIVENESS.write(item.liveness)}
    if item.is_sidecar_lost:
        fields["sidecar_lost"] = True
    return fields


def _head(header: events.RecordingHeader) -> Fields:
    config, origin = header.config, header.origin
    return {
        MARK: FORMAT,
        "decider": config.scheduler_id,
        "policy": config.policy,
        "is_view_shared": config.is_view_shared,
        **({"is_one_machine": True} if config.is_one_machine else {}),
        "can_tell": config.can_send_commands,
        "lets_wait": config.allows_deferral,
        "reservation_bound_s": config.reservation_bound_s,
        "aging_s": config.aging_s,
        "longest_wait_s": config.longest_wait_s,
        "beside": config.local_worker,
        "capacity": config.capacity,
        "waiting_per_slot": config.waiting_per_slot,
        "plans": config.plans,
        "tuning": config.tuning.changes(),
        "plane": origin.plane,
        "remember": origin.remember,
        "wall_offset_s": origin.wall_offset_s,
        "seed": header.seed,
    }


def _result_or_ticket(answer: events.Answer | int) -> Fields:
    return {"ticket": answer} if isinstance(answer, int) else {"answer": _answer(answer)}


def _answers(answers: events.Answers) -> Fields:
    return {"answers": [(number, _answer(answer)) for number, answer in answers]} if answers else {}


def _answer(answer: events.Answer) -> Json:
    """Encode a scheduling result for the replay log: the decision (without fields logged elsewhere), or an error code and message."""
    if isinstance(answer, Decision):
        fields: Fields = {
            "worker": answer.worker_id,
            "action": ACTION.write(answer.action),
            "wait_s": answer.estimated_wait_s,
            "reason": answer.reason,
            "id": answer.decision_id,
            "address": answer.worker_address,
            "age_s": answer.view_age_s,
        }
        optional: Fields = {
            "waited_for_load": answer.waited_for_load,
            "moves": [(move.model, move.requests, move.to) for move in answer.moves],
            "spare_copies": replicas_to_wire(answer.spare_copies),
            "cache_peer": answer.cache_peer,
            "replica": answer.replica,
            "short_context_tokens": answer.short_context_tokens,
        }
        fields |= {name: given for name, given in optional.items() if given}
        if answer.model:
            fields["model"], fields["has_fallback"] = answer.model, answer.has_fallback
        return fields
    return {"refused": answer.reason, "message": answer.message}


def _queue(queue: ModelQueueSnapshot) -> Fields:
    served: Fields = {"served_at": queue.served_at} if math.isfinite(queue.served_at) else {}
    return {
        "tickets": [(each.number, request_to_json(each.request), each.since, each.found_ready) for each in queue.tickets],
        "retry_at": queue.retry_at if math.isfinite(queue.retry_at) else None,
        "is_stuck": queue.is_stuck,
        **served,
    }


def _placer(placer: PlacerSnapshot) -> Fields:
    learned = placer.learned
    return {
        "decisions": placer.decisions,
        "now": placer.now,
        "reservations": [
            (name, each.node_id, to_wire_name(each.replica.key), each.priority, each.made_at, *(each.work or ()))
            for name, each in placer.reservations
        ],
        "service_time_s": cast("Sequence[Json]", learned.service_time_s),
        "load_time_s": cast("Sequence[Json]", learned.load_time_s),
        "demand_since": learned.demand.since,
        "demand": cast("Sequence[Json]", learned.demand.recent),
        "demand_told": cast("Sequence[Json]", learned.demand.remote),
        **({"demand_overlaps": cast("Sequence[Json]", learned.demand.overlaps)} if learned.demand.overlaps else {}),
        "ready_since": [(name, [(to_wire_name(replica.key), at) for replica, at in since]) for name, since in placer.ready_since],
        **({"shares": (placer.shares.virtual_time_s, placer.shares.accounts)} if placer.shares.accounts else {}),
        "bars": [(to_wire_name(model), name, *failing_to_json(backoff.failing), backoff.until) for model, name, backoff in placer.backoffs],
    }
