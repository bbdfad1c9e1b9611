"""Convert a model's work, speeds and typical request to and from protobuf. Decoding raises InvalidField."""

from roost.cluster.work import ModelWork, ServerSpeeds, TypicalRequest, checked
from roost.v1 import messages_pb2


def work_to_wire(work: ModelWork | None) -> messages_pb2.ModelWork | None:
    if work is None:
        return None
    return messages_pb2.ModelWork(
        prefill_s=work.prefill_s,
        batch_tokens=work.batch_tokens,
        cache_tokens=work.cache_tokens,
        conversations=work.conversations,
        conversation_tokens=work.conversation_tokens,
        parallel_share=work.parallel_share,
        confirmed_wait_s=work.confirmed_wait_s,
    )


def work_from_wire(wire: messages_pb2.ModelWork) -> ModelWork:
    sizes = wire.batch_tokens, wire.cache_tokens, wire.conversations, wire.conversation_tokens
    work = ModelWork(wire.prefill_s, *sizes, wire.parallel_share, wire.confirmed_wait_s)
    return checked(work, "models.work")


def speeds_to_wire(speeds: ServerSpeeds | None) -> messages_pb2.ServerSpeeds | None:
    if speeds is None:
        return None
    return messages_pb2.ServerSpeeds(token_s=speeds.token_s, attend_s=speeds.attend_s, step_s=speeds.step_s, read_s=speeds.read_s)


def speeds_from_wire(wire: messages_pb2.ServerSpeeds) -> ServerSpeeds:
    return checked(ServerSpeeds(wire.token_s, wire.attend_s, wire.step_s, wire.read_s), "timings.speeds")


def typical_to_wire(typical: TypicalRequest | None) -> messages_pb2.TypicalRequest | None:
    if typical is None:
        return None
    return messages_pb2.TypicalRequest(
        requests=typical.requests,
        prompt_tokens=typical.prompt_tokens,
        new_tokens=typical.new_tokens,
        answer_tokens=typical.answer_tokens,
        return_share=typical.return_share,
        turn_tokens=typical.turn_tokens,
        token_bytes=typical.token_bytes,
    )


def typical_from_wire(wire: messages_pb2.TypicalRequest) -> TypicalRequest:
    lengths = wire.prompt_tokens, wire.new_tokens, wire.answer_tokens
    typical = TypicalRequest(wire.requests, *lengths, wire.return_share, wire.turn_tokens, wire.token_bytes)
    return checked(typical, "timings.typical")
