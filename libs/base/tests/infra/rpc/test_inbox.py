"""The buffer of a call's unread messages."""

import asyncio

from roost.infra.rpc.h2.inbox import MAX_CONSECUTIVE_READS, Inbox, StreamControl
from roost.infra.rpc.h2.messages import MessageReader, framed
from roost.infra.rpc.receive_limit import ReceiveLimiter


async def test_a_reader_with_many_buffered_messages_yields_to_other_tasks() -> None:
    inbox, read, seen = Inbox(MessageReader(100), ReceiveLimiter(), StreamControl(print, print, print)), list[bytes](), list[int]()
    sent = [b"%d" % number for number in range(3 * MAX_CONSECUTIVE_READS)]
    inbox.feed(b"".join(map(framed, sent)))
    inbox.complete()
    asyncio.get_running_loop().call_soon(lambda: seen.append(len(read)))
    while (message := await inbox.next()) is not None:
        read.append(message)
    assert (read, seen) == (sent, [MAX_CONSECUTIVE_READS])
