"""What a request takes of a worker's memory."""

from __future__ import annotations

from sys import getsizeof
from typing import Final

from roost.worker.requests.generation import GenerationRequest

COMING: Final = 9  # times its length one takes more as it comes: in pieces, whole, as a message, with the next one on its way (measured)


def memory_of(request: GenerationRequest) -> tuple[int, int]:
    """Bytes: while it is held, and more as it comes. One emoji among plain letters makes a text four times as large."""
    texts = [request.prompt, request.generated.text]
    if request.chat is not None:
        texts += [text for message in request.chat.messages for text in (message.content, message.more)]
    if request.embedding is not None:
        texts += request.embedding.inputs
    return sum(map(getsizeof, texts)), COMING * sum(map(len, texts))
