"""Embed texts, and cut those that exceed the model's context.

The gateway has no tokenizer, and model servers have no common way to cut an input. So a rejected batch is halved until the long texts stand
alone, and a binary search finds the longest start of each that the server accepts.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from roost.cluster.errors import InvalidField
from roost.gateway.http.call import FullResponse
from roost.gateway.http.errors import CONTEXT_EXCEEDED, ApiError, api_error_of

PRECISION: Final = 128  # the search ends within 1/128 of the longest start that fits

Embed = Callable[[list[str]], Awaitable[FullResponse]]


async def embed_truncated(embed: Embed, texts: list[str]) -> list[FullResponse]:
    """Return responses that together hold the embeddings of `texts`, in order. Raises what `embed` raises."""
    if (response := await _unless_too_long(embed, texts)) is not None:
        return [response]
    if len(texts) == 1:
        return [await _embed_start(embed, texts[0])]
    half = len(texts) // 2
    return await embed_truncated(embed, texts[:half]) + await embed_truncated(embed, texts[half:])


async def _embed_start(embed: Embed, text: str) -> FullResponse:
    # Starting from a power of 2 makes the cut independent of the text that follows it.
    fits, too_long, best = 0, 1 << len(text).bit_length(), None
    while too_long - fits > max(1, fits // PRECISION):
        middle = (fits + too_long) // 2
        if middle < len(text) and (response := await _unless_too_long(embed, [text[:middle]])) is not None:
            fits, best = middle, response
        else:
            too_long = middle
    return best or await embed([text])  # nothing fits, so the caller gets the server's error


async def _unless_too_long(embed: Embed, texts: list[str]) -> FullResponse | None:
    try:
        return await embed(texts)
    except (ApiError, InvalidField) as error:
        if (error if isinstance(error, ApiError) else api_error_of(error)).code != CONTEXT_EXCEEDED:
            raise
    return None
