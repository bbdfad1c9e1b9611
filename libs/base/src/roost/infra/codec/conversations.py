"""Convert the conversations in a worker's report to and from protobuf."""

from roost.cluster.conversations import MAX_REPORTED, HeldConversation, HeldConversations, changes_between, check_conversation, with_changes
from roost.cluster.replica import from_wire_name, to_wire_name
from roost.infra.codec.lengths import bounded_list
from roost.v1 import messages_pb2


def conversation_to_wire(held: HeldConversation) -> messages_pb2.HeldConversation:
    return messages_pb2.HeldConversation(
        id=held.id,
        model=to_wire_name(held.model),
        tenant=held.tenant,
        prompt_bytes=held.prompt_bytes,
        marks=held.marks,
        tokens=held.tokens,
        session=held.session,
        saved=held.is_saved,
        evicted_bytes=held.evicted_bytes,
    )


def conversation_from_wire(wire: messages_pb2.HeldConversation) -> HeldConversation:
    """Decode one conversation. Raises InvalidField."""
    marks = tuple(wire.marks)
    held = HeldConversation(
        wire.id,
        from_wire_name(wire.model),
        wire.tenant,
        wire.prompt_bytes,
        marks,
        wire.tokens,
        wire.session,
        wire.saved,
        wire.evicted_bytes,
    )
    return check_conversation(held)


def write_conversations(wire: messages_pb2.WorkerLoadReport, before: HeldConversations, after: HeldConversations) -> None:
    """Add the changes since `before` to a report."""
    if before is after:
        return
    changed, removed = changes_between(before, after)
    wire.conversations.extend([conversation_to_wire(held) for held in changed])
    wire.removed_conversations.extend(removed)


def read_conversations(wire: messages_pb2.WorkerLoadReport, before: HeldConversations) -> HeldConversations:
    """Apply a report's changes to `before`. Raises InvalidField."""
    if not (wire.conversations or wire.removed_conversations):
        return before
    changed = [conversation_from_wire(each) for each in bounded_list("conversations", wire.conversations, MAX_REPORTED)]
    removed = list(bounded_list("removed_conversations", wire.removed_conversations, MAX_REPORTED))
    return with_changes(before, changed, removed)
