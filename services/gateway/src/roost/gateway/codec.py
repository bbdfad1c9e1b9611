"""Convert between the messages of inference.proto and the client library's types."""

import uuid
from typing import Final

from roost.client import Completed, Event, Exactness, Progress, Resumed, Scheduled, Token
from roost.client.codec import EXACTNESS_TO_WIRE, FINISH_REASONS, PHASES
from roost.client.requests import GenerateOptions
from roost.cluster.chat import Chat, ChatMessage, check_messages
from roost.cluster.embedding import Embedding, Input
from roost.cluster.names import check_request_id
from roost.gateway.requests.request import GatewayRequest
from roost.service.codec.decisions import ACTIONS
from roost.service.codec.workers import CACHE_RESULTS
from roost.v1 import inference_pb2, messages_pb2, worker_pb2

PROTOCOL: Final = "grpc"
_PHASES: Final = {phase: wire for wire, phase in PHASES.items()}
_REASONS: Final = {reason: wire for wire, reason in FINISH_REASONS.items()}


InferenceRequestMessage = inference_pb2.InferenceGenerateRequest | inference_pb2.ChatRequest | inference_pb2.EmbedRequest


def gateway_request_from_wire(wire: InferenceRequestMessage) -> GatewayRequest:
    """Decode an inference request. Raises InvalidField with the proto field name."""
    options = wire.options
    check_request_id(options.request_id)
    generate_options = GenerateOptions(
        max_tokens=options.max_tokens,
        temperature=options.temperature,
        top_p=options.top_p,
        top_k=options.top_k,
        seed=options.seed if options.HasField("seed") else None,
        stop=tuple(options.stop),
        presence_penalty=options.presence_penalty,
        frequency_penalty=options.frequency_penalty,
        repeat_penalty=options.repeat_penalty,
        logprobs=options.logprobs if options.HasField("logprobs") else None,
        priority=options.priority,
        background=options.background,
    )
    return GatewayRequest(
        PROTOCOL, wire.model, _prompt(wire), options.request_id or uuid.uuid4().hex, generate_options, options.tenant[:128]
    )


def _prompt(wire: InferenceRequestMessage) -> Input:
    if isinstance(wire, inference_pb2.EmbedRequest):
        return Embedding(tuple(wire.inputs), wire.dimensions)
    if isinstance(wire, inference_pb2.InferenceGenerateRequest):
        return wire.prompt
    check_messages(len(wire.messages))
    return Chat(tuple(ChatMessage(message.role, message.content, message.more_json) for message in wire.messages), wire.chat_options_json)


def event_to_wire(event: Event) -> inference_pb2.TextEvent | None:
    """Encode a generation event, or return None for events that gateway clients do not need."""
    match event:
        case Token(index, token_id, text, delta):
            return inference_pb2.TextEvent(token=worker_pb2.Token(index=index, id=token_id, text=text, delta_json=delta))
        case Scheduled():
            return inference_pb2.TextEvent(scheduled=_scheduled(event))
        case Progress(phase, ahead, fraction, eta_s, fetched, total):
            at = _PHASES.get(phase, worker_pb2.GENERATION_PHASE_UNSPECIFIED)
            progress = worker_pb2.Progress(
                phase=at, ahead=ahead, fraction=fraction, eta_s=eta_s, fetched_bytes=fetched, fetch_total_bytes=total
            )
            return inference_pb2.TextEvent(progress=progress)
        case Resumed():
            return inference_pb2.TextEvent(resumed=_resumed(event))
        case Completed():
            return inference_pb2.TextEvent(completion=_completion(event))
    return None


def _exactness(exactness: Exactness) -> worker_pb2.Exactness.ValueType:
    return EXACTNESS_TO_WIRE.get(exactness, worker_pb2.EXACTNESS_UNSPECIFIED)


def _resumed(resumed: Resumed) -> inference_pb2.Resumed:
    return inference_pb2.Resumed(
        from_worker=resumed.from_worker,
        to_worker=resumed.to_worker,
        index=resumed.index,
        exactness=_exactness(resumed.exactness),
        was_handed_over=resumed.was_handed_over,
    )


def _scheduled(scheduled: Scheduled) -> inference_pb2.Scheduled:
    decision = scheduled.decision
    return inference_pb2.Scheduled(
        worker_id=decision.worker_id,
        action=ACTIONS[decision.action],
        estimated_wait_s=decision.estimated_wait_time,
        reason=decision.reason,
        attempt=scheduled.attempt,
        request_id=decision.request_id,
        model=decision.model,
    )


def _completion(completed: Completed) -> worker_pb2.Completion:
    usage, timings = completed.usage, completed.timings
    return worker_pb2.Completion(
        finish_reason=_REASONS.get(completed.finish_reason, worker_pb2.FINISH_REASON_UNSPECIFIED),
        usage=worker_pb2.Usage(
            prompt_tokens=usage.prompt_tokens,
            completion_tokens=usage.completion_tokens,
            cached_tokens=usage.cached_tokens,
            is_estimate=usage.is_estimate,
        ),
        timings=worker_pb2.Timings(
            queued_s=timings.queued_s, load_s=timings.load_s, prefill_s=timings.prefill_s, decode_s=timings.decode_s
        ),
        cache_result=messages_pb2.CACHE_RESULT_UNSPECIFIED if completed.cache is None else CACHE_RESULTS[completed.cache],
        resumes=completed.resumes,
        exactness=_exactness(completed.exactness),
        approximate_because=completed.approximate_because,
    )
