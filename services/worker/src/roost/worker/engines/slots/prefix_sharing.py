"""Compute the start of a prompt that other requests will need, and save it for them."""

from roost.cluster.prefix import MIN_SAVED_TOKENS, TOKEN_BYTES
from roost.worker.conversations.matching import NEAR_BYTES, Conversation, SlotContent
from roost.worker.conversations.prefixes import differing_at, shared_prefix_length
from roost.worker.conversations.returns import FIRST_USE
from roost.worker.engines.slots.counting import common_ids
from roost.worker.engines.slots.leases import Slot
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.engines.upstream.segments import SegmentedResponse


async def share_prefix(
    slots: ServerSlots, slot: Slot, prompt: Conversation, response: SegmentedResponse, earlier: list[Conversation]
) -> None:
    """Compute and save a prompt's shared prefix in its `slot`, unless a file has it already. `earlier` is what the caches held before."""
    fields, names = response.prompt_fields(), response.request.prompt_names
    if response.generated_tokens or b"".join([bytes(fields[name]) for name in names if name in fields]) != prompt.text:
        return  # the text's offsets are not those of the request
    length = shared_prefix_length(prompt, fields, slots.siblings.waiting, earlier)
    if not length or _is_saved_up_to(slots, prompt, length) or length + NEAR_BYTES < slot.held_bytes:
        return
    estimate = Conversation(prompt.owner, tokens=length // TOKEN_BYTES, is_prefix=True)
    if not slots.saver.would_save(SlotContent(estimate, use=response.use or FIRST_USE), estimate.tokens):
        return
    variant = differing_at(fields, names, length)
    if variant is None:
        return
    other_fields, end = variant
    ids = await common_ids(slots.calls, response.request.path, fields, other_fields)
    if len(ids) >= MIN_SAVED_TOKENS and slot.allowance.limit_cells >= (0 if slots.layout.is_divided else len(ids)):
        response.record_prefix(await slot.share_prefix(prompt.text[:end], ids))


def _is_saved_up_to(slots: ServerSlots, prompt: Conversation, length: int) -> bool:
    """Return whether a file gives a request nearly the first `length` bytes of the prompt."""
    owner, text = prompt.owner, prompt.text
    saved = [each.conversation for each in slots.store]
    if slots.layout.has_checkpoints:
        saved = [each for each in saved if each.is_prefix_of(owner, text[:length])]
    return any(each.shared_bytes(owner, text) + NEAR_BYTES >= length for each in saved)
