"""Estimate the memory that a request uses on a worker."""

from sys import getsizeof
from typing import Final

from roost.worker.requests.generation import GenerationRequest

FORWARD_COPIES: Final = 2  # of a forwarded body: as received, and as sent to the server
RECEIVE_OVERHEAD: Final = 9  # measured extra copies during receipt: chunks, joined bytes, parsed message and the next request


def memory_of(request: GenerationRequest) -> tuple[int, int]:
    """Return the bytes of worker memory that a request object occupies, and the extra bytes needed while it is received.

    Strings are measured as Python stores them: a single emoji makes an otherwise ASCII string 4 times larger.
    """
    if request.http is not None:
        return FORWARD_COPIES * len(request.http.body), FORWARD_COPIES * len(request.http.body)
    texts = [request.prompt, request.generated.text]
    if request.chat is not None:
        texts += [text for message in request.chat.messages for text in (message.content, message.more)]
    if request.embedding is not None:
        texts += request.embedding.inputs
    return sum(map(getsizeof, texts)), RECEIVE_OVERHEAD * sum(map(len, texts))
