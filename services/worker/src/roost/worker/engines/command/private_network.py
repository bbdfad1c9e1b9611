"""Put a server that has neither a socket nor a key behind a Unix socket: `private_network.py SOCKET PORT PLACE PROGRAM ARGUMENT...`.

The server gets a network namespace of its own, so that only this process reaches its loopback port. Where the system allows none, it
starts only if PLACE is IN_IMAGE, since a container's loopback is already out of other accounts' reach.

It runs as a script, with the standard library alone.
"""

import fcntl
import os
import socket
import struct
import sys
import threading
from contextlib import suppress
from pathlib import Path

_SET_FLAGS = 0x8914  # SIOCSIFFLAGS of linux/sockios.h
_IS_UP = 1
BLOCK_BYTES = 65_536
PARENT_POLL_S = 1.0
IN_IMAGE, ON_HOST = "image", "host"
_NOT_PRIVATE = (
    "error: this system allows no private network, so every account of this machine could call the server and replace its model. "
    'To accept that, put this in the models.toml of its worker: presets."whisper.cpp".host = "127.0.0.1"'
)


def isolate() -> None:
    """Move this process into a network that has only a loopback interface. Raises OSError."""
    if sys.platform != "linux":
        raise OSError("only Linux has network namespaces")
    user, group = os.geteuid(), os.getegid()
    if user == 0:  # in a user namespace, root could no longer read other users' files
        os.unshare(os.CLONE_NEWNET)
    else:
        os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNET)
        for name, text in (("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1")):
            Path("/proc/self", name).write_text(text)
    with socket.socket() as control:
        fcntl.ioctl(control, _SET_FLAGS, struct.pack("16sH22x", b"lo", _IS_UP))


def can_isolate() -> bool:
    """Try `isolate` in another process, since it cannot be undone if it fails halfway."""
    if (child := os.fork()) == 0:
        with suppress(OSError):
            isolate()
            os._exit(0)
        os._exit(1)
    return os.waitpid(child, 0)[1] == 0


def copy(source: socket.socket, target: socket.socket) -> None:
    """Pass bytes on until either side ends. Then end both, so that the server sees a cancelled request."""
    with suppress(OSError):
        while data := source.recv(BLOCK_BYTES):
            target.sendall(data)
    for each in (source, target):
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


def relay(caller: socket.socket, port: int) -> None:
    """Connect one caller to the server."""
    with caller, suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sending = threading.Thread(target=copy, args=(caller, server), daemon=True)
        sending.start()
        copy(server, caller)
        sending.join()


def main() -> None:
    """Become the server, and leave a child to relay its connections for as long as it runs."""
    path, port, place, *command = sys.argv[1:]
    listener, server_pid = socket.create_server(path, family=socket.AF_UNIX), os.getpid()
    if can_isolate():
        isolate()
    elif place != IN_IMAGE:
        sys.exit(_NOT_PRIVATE)
    if os.fork():
        os.execvp(command[0], command)  # noqa: S606
    listener.settimeout(PARENT_POLL_S)
    while os.getppid() == server_pid:
        with suppress(TimeoutError):
            threading.Thread(target=relay, args=(listener.accept()[0], int(port)), daemon=True).start()


if __name__ == "__main__":
    main()
