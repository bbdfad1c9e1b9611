"""Work out what a response's next call asks of the KV cache. Its prompt is counted unless an upper bound is good enough."""

from typing import Final

from roost.cluster.errors import InvalidField, NotServedHere
from roost.relay.json_fields import is_set
from roost.worker.conversations.matching import Conversation
from roost.worker.engines.slots.counting import SPECIAL_TOKENS, count_media, count_prompt
from roost.worker.engines.slots.exact_prompt import exact_fields
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.kvcache.admission import CacheClaim, Shortage, plan_call
from roost.worker.kvcache.layout import SlotLayout

TEMPLATE_TOKENS: Final = 512  # at most, that a chat template adds beyond a token for each byte of the request
BOUND_SHARE: Final = 1 / 3  # of the free cache, which an upper bound on a prompt may waste to save counting it
_TAIL_CHARACTERS: Final = 64  # of the output, which the prompt of a continuation must end with


def claim_for_inputs(tokens: int) -> CacheClaim:
    """Return the claim of a request that generates nothing. `tokens` is an upper bound on all its inputs."""
    return CacheClaim(tokens, sequences=0, is_counted=False)


async def claim_for_response(slots: ServerSlots, response: SegmentedResponse, prompt: Conversation) -> CacheClaim:
    """Return the claim of a response's next call. Raises InvalidField."""
    layout = slots.layout
    is_new = not (response.has_begun or response.is_failover)
    if layout.is_divided and layout.context >= layout.context_limit and not layout.server_context and is_new:
        return claim_for_inputs(0)  # nothing can make it pause
    if response.prompt_tokens is None and is_new and (bound := _bound(slots, response, prompt)) is not None:
        return bound
    if response.prompt_tokens is None:
        await _count(slots, response)
    tokens = response.prompt_tokens
    if tokens is None:  # the server will probably reject it
        guess = _claim(layout, response, min(response.request.size_bytes, layout.context // 2))
        return guess._replace(may_grow=False, is_counted=False)
    claim = _claim(layout, response, tokens)
    is_final_size = not claim.may_grow or tokens >= layout.context_limit
    if tokens >= layout.context and is_final_size and response.continued_text:
        response.start_over()
        return await claim_for_response(slots, response, prompt)
    if layout.context <= tokens < layout.server_context and is_final_size:
        raise InvalidField("prompt", f"request ({tokens} tokens) exceeds the available context size ({layout.context} tokens)")
    return claim


def must_take_turns(slots: ServerSlots, claim: CacheClaim, response: SegmentedResponse) -> bool:
    """Return whether a batch's prompts must run one after the other, because the cache cannot grow to hold several.

    For several choices, raises NotServedHere instead, so that the gateway runs each as a request of its own.
    """
    request, layout = response.request, slots.layout
    if claim.sequences <= 1 or layout.is_divided or (claim.may_grow and claim.prompt_tokens < layout.context_limit):
        return False
    if 0 < claim.max_tokens <= claim.output_in(layout.capacity):
        return False
    if request.choices > 1 and not (request.is_native or response.has_sent or is_set(request.fields, "echo")):
        raise NotServedHere(f"the KV cache of {slots.model} cannot hold {request.choices} choices at a time", "forward each choice")
    return request.choices == 1


def _claim(layout: SlotLayout, response: SegmentedResponse, prompt_tokens: int) -> CacheClaim:
    request = response.request
    return CacheClaim(
        prompt_tokens,
        response.tokens_left,
        response.generated_tokens,
        response.generated_tokens - response.kept_tokens,
        prompts=min(layout.count, request.prompts),
        sequences=min(layout.count, request.prompts * request.choices),
        may_grow=response.may_grow,
        recovery=response.recovery,
        can_stream=request.can_stream,
        reaches_limit=request.ignores_eos,
        offers_tools=request.has_tools and request.is_stream,
        starts_tool_call=response.starts_tool_call,
    )


def _bound(slots: ServerSlots, response: SegmentedResponse, prompt: Conversation) -> CacheClaim | None:
    """Return a claim that takes each new byte of the request for a token, or None if that would cost the request or an idle slot."""
    request = response.request
    if count_media(request.fields):
        return None
    if request.has_tools and slots.manager.fill():  # too high a bound would restart the server for the agents' tool calls
        return None
    known_tokens, new_bytes, own_content = 0, request.size_bytes, None
    for content in slots.manager.free_contents():
        earlier = content.conversation
        if not prompt.text or earlier is None or not content.is_counted or earlier.prompt_tokens <= known_tokens:
            continue
        if earlier.shared_tokens(prompt.owner, prompt.text) == earlier.tokens:
            known_tokens, new_bytes, own_content = earlier.prompt_tokens, max(0, request.size_bytes - len(earlier.text)), content
    slack = new_bytes + (TEMPLATE_TOKENS if request.is_chat else SPECIAL_TOKENS)
    claim = _claim(slots.layout, response, known_tokens + slack)._replace(is_counted=False)
    allowance = plan_call(claim, slots.layout)
    if isinstance(allowance, Shortage) or allowance.max_tokens:
        return None
    unused_cells = slots.manager.unused_cells(own_content)
    if claim.prompts * slack > BOUND_SHARE * (unused_cells - known_tokens):
        return None
    return claim if max(claim.cells_for(claim.least_tokens), allowance.promised_cells) <= unused_cells else None


async def _count(slots: ServerSlots, response: SegmentedResponse) -> None:
    """Count the next call's prompt. If the server would not continue the output so far, have the response start over."""
    request = response.request
    if response.is_failover or (request.is_chat and response.continued_text):
        response.exact_fields = await exact_fields(slots.calls, response)
    counted = await count_prompt(slots.calls, request.path, response.prompt_fields())
    tail = response.continued_text.rstrip()[-_TAIL_CHARACTERS:]
    if response.continued_text and (counted is None or (request.is_chat and not counted.text.rstrip().endswith(tail))):
        response.start_over()
        await _count(slots, response)
    elif counted is not None:
        response.record_count(counted.tokens)
        if response.prompt_tokens is None:
            await _count(slots, response)
