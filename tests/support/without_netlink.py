#!/usr/bin/env python
"""Run $PROGRAM with these arguments, but without netlink sockets.

Chromium aborts its requests when netlink reports a new network interface, as it does whenever another test starts a container.
"""

import errno
import os
import socket
import sys

import pyseccomp

if __name__ == "__main__":
    rules = pyseccomp.SyscallFilter(pyseccomp.ALLOW)
    rules.add_rule(pyseccomp.ERRNO(errno.EAFNOSUPPORT), "socket", pyseccomp.Arg(0, pyseccomp.EQ, socket.AF_NETLINK))
    rules.load()
    os.execv(os.environ["PROGRAM"], [os.environ["PROGRAM"], *sys.argv[1:]])  # noqa: S606
