"""Check the addresses that messages carry."""

import re
from functools import lru_cache
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.names import NAME_CACHE_SIZE
from roost.infra.process.addresses import is_wildcard_address
from roost.v1 import gossip_pb2, messages_pb2

MAX_ADDRESS: Final = 300  # a host name has at most 253 characters, a port 5
_HOST: Final = re.compile(r"[A-Za-z0-9._-]+|\[(?=[^\]]*:[^\]]*:)[0-9A-Fa-f:.]+(?:%[A-Za-z0-9._-]+)?\]")


@lru_cache(NAME_CACHE_SIZE)
def check_address(address: str, field: str = "address") -> None:
    """Require a plain host:port, because clients dial the address and gRPC would interpret other syntax. Raises InvalidField."""
    if not address:
        return
    host, _, port = address.rpartition(":")
    if len(address) > MAX_ADDRESS or not _HOST.fullmatch(host) or not (port.isascii() and port.isdecimal()) or not 0 < int(port) < 65536:
        raise InvalidField(field, f"must be host:port as clients reach it, or empty (got {address[:80]!r})")
    if is_wildcard_address(host):
        raise InvalidField(field, f"is a wildcard address, which cannot be dialled; use one that clients can reach (got {address!r})")


def check_addresses(wire: messages_pb2.WorkerLoadReport | gossip_pb2.WorkerRecord) -> None:
    """Validate all addresses in a report or gossip record. Raises InvalidField."""
    check_address(wire.address)
    check_address(wire.http_address, "http_address")
    check_address(wire.peer_address, "peer_address")
