"""TCP and UDP in memory. A connection keeps its order, and a cut link delays it. Datagrams are reordered and lost."""

import asyncio
import contextvars
import errno
import itertools
import socket
from collections import deque
from types import SimpleNamespace

from virtual_cluster.loop import STEP_S, VirtualLoop, clock, current

END, RESET = "end", "reset"


class Socket:
    """Stands in for `socket.socket`, as far as a server binds one and a sidecar sends datagrams."""

    def __init__(self, family=socket.AF_INET, type=socket.SOCK_STREAM, proto=0):  # noqa: A002
        self.family, self.type, self.proto = family, type, proto
        self.address = ("0.0.0.0", 0)
        self.inbox = deque()
        self.on_readable = self.accept = None
        self._loop = asyncio.get_running_loop()
        self._process = current.get()

    def bind(self, address):
        address = address[0], address[1] or next(self._loop.ports)
        if (self.type, address) in self._loop.bound:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        self.address = address
        self._loop.bound[self.type, address] = self
        self._process.resources[self] = None

    def close(self):
        if self._process.resources.pop(self, "absent") is None:
            del self._loop.bound[self.type, self.address]

    def sendto(self, data, address):
        loop, sender = self._loop, self.address

        def arrive():
            if (target := loop.bound.get((socket.SOCK_DGRAM, tuple(address)))) is not None:
                target.inbox.append((data, sender))
                if target.on_readable is not None:
                    target.on_readable()

        if loop.cut_until(sender[0], address[0]) <= clock.now and loop.rng.random() > loop.roughness:
            loop.call_later(loop.delay_s(sender[0], address[0]), arrive, context=contextvars.Context())

    def recvfrom(self, _):
        if not self.inbox:
            raise BlockingIOError
        return self.inbox.popleft()

    def getsockname(self):
        return self.address

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def _ignore(self, *_):
        pass

    abort = close
    setsockopt = setblocking = listen = _ignore


class Connection(asyncio.Transport):
    """One end of a TCP connection. Writing never blocks."""

    def __init__(self, loop, context, own, other):
        # httpx looks at the socket. Without a descriptor, it takes an idle connection for closed.
        stand_in = SimpleNamespace(getpeername=lambda: other, getsockname=lambda: own, family=socket.AF_INET, fileno=lambda: -1)
        stand_in.setsockopt = lambda *_: None
        super().__init__({"sockname": own, "peername": other, "socket": stand_in})
        self.hosts = own[0], other[0]
        self.peer = None
        self.arrives_at = 0.0  # what is written next, at the earliest
        self._loop, self._context = loop, context
        self._protocol = None
        self._in_transit = deque()
        self._unread = deque()
        self._is_closing = self._is_paused = False
        context[current].resources[self] = None

    def attach(self, create_protocol):
        self._protocol = create_protocol()
        self._protocol.connection_made(self)
        self._read()

    def write(self, data):
        if data and not self._is_closing:
            self._send(bytes(data))

    def _send(self, item):
        loop = self._loop
        start = max(clock.now, loop.cut_until(*self.hosts))
        self.arrives_at = max(self.arrives_at + STEP_S, start + loop.delay_s(*self.hosts))
        self.peer._in_transit.append(item)
        loop.call_at(self.arrives_at, self.peer._arrive, context=self.peer._context)

    def _arrive(self):
        item = self._in_transit.popleft()
        if not self._is_closing:
            self._unread.append(item)
            self._read()
        elif isinstance(item, bytes):
            self._send(RESET)

    def _read(self):
        while self._unread and self._protocol is not None and not (self._is_paused or self._is_closing):
            item = self._unread.popleft()
            if item is RESET:
                self._end(None, ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))
            elif item is not END:
                self._protocol.data_received(item)
            elif not self._protocol.eof_received():
                self.close()

    def _end(self, last, error=None):
        if not self._is_closing:
            self._is_closing = True
            del self._context[current].resources[self]
            if last is not None:
                self._send(last)
            self._loop.call_soon(lambda: self._protocol is None or self._protocol.connection_lost(error), context=self._context)

    def close(self):
        self._end(END)

    def abort(self):
        self._end(RESET)

    def reset(self):
        """Break the connection at both ends, as a proxy or a NAT may."""
        self._end(RESET, ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))

    def write_eof(self):
        self._send(END)

    def pause_reading(self):
        self._is_paused = True

    def resume_reading(self):
        if self._is_paused:
            self._is_paused = False
            self._loop.call_soon(self._read, context=self._context)

    def is_closing(self):
        return self._is_closing

    def get_write_buffer_size(self):
        return 0

    def set_write_buffer_limits(self, *_, **__):
        pass

    def get_protocol(self):
        return self._protocol

    def set_protocol(self, protocol):
        self._protocol = protocol


class Server:
    def __init__(self, listening):
        self.sockets = (listening,)
        self.close = listening.close

    async def wait_closed(self):
        pass


class NetworkLoop(VirtualLoop):
    """`roughness` is the share of messages that take up to 0.3 s, and of datagrams that are lost."""

    def __init__(self, rng):
        super().__init__(rng)
        self.roughness = 0.0
        self.bound = {}
        self.ports = itertools.count(30_000)
        self._cuts = {}

    def cut(self, host, other, seconds):
        self._cuts[host, other] = self._cuts[other, host] = max(self.cut_until(host, other), clock.now + seconds)

    def cut_until(self, host, other):
        return self._cuts.get((host, other), 0.0)

    def delay_s(self, host, other):
        if host == other:
            return self.rng.random() * 0.0002
        kind = self.rng.random()
        return self.rng.random() * (0.3 if kind < self.roughness else 0.03 if kind < 0.1 else 0.002)

    async def create_server(self, create_protocol, host=None, port=None, *, sock=None, **_):
        if sock is None:
            sock = Socket()
            sock.bind((host, port))
        sock.accept = create_protocol, contextvars.copy_context()
        return Server(sock)

    async def sock_connect(self, sock, address):
        sock.target = address  # `create_connection` follows

    async def create_connection(self, create_protocol, host=None, port=None, *, sock=None, **_):
        if sock is not None:
            host, port = sock.target
        own, other = (current.get().host, next(self.ports)), (host, port)
        await asyncio.sleep(max(0.0, self.cut_until(own[0], host) - clock.now) + 2 * self.delay_s(own[0], host))
        listening = self.bound.get((socket.SOCK_STREAM, other))
        if listening is None or listening.accept is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        create_served, context = listening.accept
        near, far = Connection(self, contextvars.copy_context(), own, other), Connection(self, context.copy(), other, own)
        near.peer, far.peer = far, near
        self.call_soon(far.attach, create_served, context=far._context)
        near.attach(create_protocol)
        return near, near._protocol

    def add_reader(self, sock, callback):
        context = contextvars.copy_context()
        sock.on_readable = lambda: self.call_soon(lambda: sock.on_readable and callback(), context=context)

    def remove_reader(self, sock):
        sock.on_readable = None
