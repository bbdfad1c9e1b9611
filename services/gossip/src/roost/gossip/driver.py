"""Run a gossip `Node` on real sockets and a real clock. Each step reads pending datagrams, runs due timers, then sends.

Pending datagrams are always read before timers run, so that a stalled process does not suspect members whose acks are still in the socket
buffer. After each step the node has no pending output, and the event loop timer is set to the node's next deadline.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from typing import Final

from roost.gossip.exchanges import Exchanges
from roost.gossip.protocol.config import Address
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import Event, LeaveCompleted, StreamRequest
from roost.gossip.protocol.node import Node
from roost.gossip.protocol.state.hot_state import Load
from roost.gossip.sockets import Sockets
from roost.infra.auth.trusted_network import TrustedNetwork
from roost.infra.process.addresses import stop_listening

MAX_DRAINED: Final = 1_024  # datagrams read per step, about 1 s of peak traffic; the event loop calls again for the rest
READ_BYTES: Final = 2_048  # larger than the datagram limit, so that oversized datagrams are detected
LEAVE_S: Final = 3.0  # timeout for leaving the cluster, which normally takes 1 s

NodeEventListener = Callable[[Event, float], None]


class NodeDriver:
    """Connects the gossip state machine (`Node`) to its sockets and the event loop. Created by `run_node`; use it only from that loop."""

    def __init__(
        self,
        node: Node[bytes],
        sockets: Sockets,
        tasks: asyncio.TaskGroup,
        *,
        clock: Callable[[], float],
        on_event: NodeEventListener,
        network: TrustedNetwork | None = None,
    ) -> None:
        self.node = node
        self.counters = Counters()
        self._sockets = sockets
        self._tasks = tasks
        self._clock = clock
        self._on_event = on_event
        self._network = network
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_at: float | None = None
        self._running: set[asyncio.Task[None]] = set()
        self._failure: asyncio.Future[None] = self._loop.create_future()
        self._left = asyncio.Event()
        self._is_stopped = False
        bounds = node.config.bounds
        self._exchanges = Exchanges(node.config.address, sockets.family, max_bytes=bounds.stream_bytes, counters=self.counters)

    @property
    def now(self) -> float:
        return self._clock()

    def join(self, seeds: Sequence[Address]) -> None:
        """Join the gossip cluster through the members at the `seeds` addresses, retrying until one responds."""
        self.node.join(seeds, self._clock())
        self._run_timers_and_flush()

    def publish_load(self, load: Load) -> None:
        """Gossip the local worker's queue depth, busy slots and GPU utilization, along with any other unsent changes."""
        self.node.publish_load(load, self._clock())
        self._run_timers_and_flush()

    def publish_keys(self, changes: Mapping[str, bytes | None]) -> None:
        """Set or delete (None) keys of this node's gossiped state, to be sent with the next packets. Raises StateTooLarge if too large."""
        self.node.publish_keys(changes, self._clock())

    async def leave(self) -> None:
        """Broadcast a leave message and wait up to LEAVE_S for it to be sent."""
        self.node.leave(self._clock())
        self._run_timers_and_flush()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVE_S):
                await self._left.wait()

    # --- input ---

    def start(self) -> None:
        self._loop.add_reader(self._sockets.udp, self._step)
        self._spawn(self._raise_failure(), "failure of the node")
        self._step()

    def stop(self) -> None:
        self._is_stopped = True
        self._stop_listening()
        for task in self._running:
            task.cancel()

    def _stop_listening(self) -> None:
        self._loop.remove_reader(self._sockets.udp)
        if self._timer is not None:
            self._timer.cancel()

    def _step(self) -> None:
        """Read pending datagrams, run due timers, then send the gossip node's output. Runs when a packet arrives or a timer is due."""
        try:
            self._drain()
            self._run_timers_and_flush()
        except Exception as bug:  # noqa: BLE001 - an event loop callback cannot raise, so a task re-raises it
            self._stop_listening()
            if not self._failure.done():
                self._failure.set_exception(bug)

    async def _raise_failure(self) -> None:
        """Re-raise a callback's unexpected exception inside the TaskGroup, which ends the process."""
        await self._failure

    def _spawn(self, work: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
        task = self._tasks.create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    def _drain(self) -> None:
        receive, node, now = self._sockets.udp.recvfrom, self.node, self._clock()
        for _ in range(MAX_DRAINED):
            try:
                data, address = receive(READ_BYTES)
            except BlockingIOError:
                return
            except OSError:
                self.counters.count("receive_failed")
                return
            self.counters.count("bytes_in", len(data))
            if self._admits(address):
                node.receive_datagram(data, (address[0], address[1]), now)

    def _admits(self, peer: tuple[str, int] | None) -> bool:
        """Return whether to read what `peer` sends. It is None for a connection that has already closed."""
        return self._network is None or (peer is not None and self._network.admits(peer[0]))

    # --- output ---

    def _run_timers_and_flush(self) -> None:
        node, now = self.node, self._clock()
        due = node.next_timer()
        if due is not None and due <= now:
            node.handle_timer(now)
        while (event := node.next_event()) is not None:
            if isinstance(event, LeaveCompleted):
                self._left.set()
            self._on_event(event, now)
        for datagram in node.datagrams_to_send(now):
            self._send(datagram.data, datagram.address)
        for request in node.stream_requests(now):
            self._spawn(self._send_stream_request(request), f"exchange {request.request}")
        self._set_timer(node.next_timer(), now)

    def _send(self, data: bytes, address: tuple[str, int]) -> None:
        try:
            self._sockets.udp.sendto(data, address)
        except BlockingIOError:
            self.counters.count("send_blocked")
        except OSError:
            self.counters.count("send_failed")

    def _set_timer(self, due: float | None, now: float) -> None:
        if due == self._timer_due_at:  # most datagrams do not change the deadline
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due_at = due
        self._timer = None if due is None else self._loop.call_later(max(0.0, due - now), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = self._timer_due_at = None
        self._step()

    # --- streams ------------------------------------------------------------------------------------

    async def _send_stream_request(self, request: StreamRequest[bytes]) -> None:
        reply = await self._exchanges.send(request)
        if reply is None:
            self.node.stream_failed(request.request)
        else:
            self.node.receive_stream_reply(request.request, reply, self._clock())
        self._run_timers_and_flush()

    def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle an incoming TCP connection from another member."""
        if self._is_stopped or not self._admits(writer.get_extra_info("peername")):
            writer.close()
            return
        served = self._spawn(self._exchanges.serve(reader, writer, self._handle_stream_request), "served exchange")
        served.add_done_callback(lambda _: writer.close())  # in a callback, because a task cancelled before it starts runs no cleanup

    def _handle_stream_request(self, data: bytes) -> bytes | None:
        reply = self.node.receive_stream(data, self._clock())
        self._run_timers_and_flush()
        return reply


@contextlib.asynccontextmanager
async def run_node(
    node: Node[bytes], sockets: Sockets, *, clock: Callable[[], float], on_event: NodeEventListener, network: TrustedNetwork | None = None
) -> AsyncIterator[NodeDriver]:
    """Run the node on these sockets for the duration of the block. `on_event` is called with each event that the node emits.

    With `network`, datagrams and connections from outside it are dropped.
    """
    async with asyncio.TaskGroup() as tasks:
        driver = NodeDriver(node, sockets, tasks, clock=clock, on_event=on_event, network=network)
        server = await asyncio.start_server(driver.serve, sock=sockets.tcp)
        driver.start()
        try:
            yield driver
        finally:
            driver.stop()
            await stop_listening([server])
