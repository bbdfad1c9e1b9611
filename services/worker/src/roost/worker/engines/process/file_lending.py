"""Let a model's process read a file that has no name. Its descriptor passes over a socket, as the child may not look into the worker."""

import os
import socket
import threading
from typing import Final

SOCKET_VARIABLE: Final = "ROOST_FILE_SOCKET"  # the number of the child's end


def borrow_files() -> str:
    """In the child, receive files from now on. Return the path under which the latest one can be opened."""
    link = socket.socket(fileno=int(os.environ[SOCKET_VARIABLE]))
    borrowed = os.open(os.devnull, os.O_RDONLY)

    def receive() -> None:
        while files := socket.recv_fds(link, 1, 1)[1]:
            os.dup2(files[0], borrowed)
            os.close(files[0])
            link.sendall(b".")

    threading.Thread(target=receive, name="borrow-files", daemon=True).start()
    return f"/dev/fd/{borrowed}"
