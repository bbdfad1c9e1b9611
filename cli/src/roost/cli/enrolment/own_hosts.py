"""Decide the first machine's names and addresses at each start, and say what to do when it has lost one."""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from roost.cli.enrolment.hosts import MAX_HOSTS, canonical_host, canonical_hosts, init_command, is_local_only
from roost.cli.enrolment.registry import NodeRegistry
from roost.cli.enrolment.state import FirstMachineConfig
from roost.cli.runner import print_stderr
from roost.cluster.errors import InvalidField
from roost.infra.process.addresses import is_lost, join, reachable_host

CHECK_S: Final = 5.0
MAX_NAMED: Final = 5  # machines in a notice
DETECTED: Final = "detected"
OWN: Final = "own"
OTHER: Final = "other"  # such as a cloud machine's public address


class OwnHosts(NamedTuple):
    """The hosts, the first one's `FirstMachineConfig.address_origin`, and what to tell the user."""

    hosts: tuple[str, ...]
    origin: str
    notices: Sequence[str] = ()


def choose_hosts(saved: FirstMachineConfig | None, given: Sequence[str], registry: NodeRegistry) -> OwnHosts:
    """Follow a detected address that has changed, and keep the hosts that joined machines use. Raises InvalidField."""
    if given:
        hosts = canonical_hosts(given, "host")
        was_own = saved is not None and saved.hosts[0] == hosts[0] and saved.address_origin in (OWN, DETECTED)
        chosen = OwnHosts(hosts, OWN if was_own or not is_lost(hosts[0]) else OTHER)
        if saved is not None:
            chosen = _keeping_used(chosen, saved, registry)
        return chosen._replace(notices=[*chosen.notices, *(_lost_notice(chosen.hosts, saved.port) if was_own and saved else ())])
    if saved is None:
        if not (address := _detect_address()):
            raise InvalidField("host", "cannot be detected, because this machine has no default route; give --host ADDRESS")
        return OwnHosts((address, *_host_name()), DETECTED)
    if saved.address_origin == DETECTED:  # a former address may become another machine's
        in_use = [host for host in saved.hosts[1:] if not is_lost(host) or registry.users_of(host)]
        saved = saved.model_copy(update={"hosts": (saved.hosts[0], *in_use)})
    if not is_lost(saved.hosts[0]):
        return OwnHosts(saved.hosts, saved.address_origin if saved.address_origin == DETECTED else OWN)
    if saved.address_origin == DETECTED and (address := _detect_address()):
        moved = OwnHosts(tuple(dict.fromkeys((address, *saved.hosts[1:]))), DETECTED)
        notice = f"This machine's address has changed from {saved.hosts[0]} to {address}. {_remedy(address, saved.port)}"
        return _keeping_used(moved, saved, registry)._replace(notices=[notice])
    seems_detected = not saved.address_origin and saved.hosts[1:] == _host_name()
    is_expected = saved.address_origin in (OWN, DETECTED) or seems_detected
    return OwnHosts(saved.hosts, saved.address_origin, _lost_notice(saved.hosts, saved.port) if is_expected else ())


async def watch_address(config: FirstMachineConfig) -> None:
    """Print a notice whenever this machine loses its address for another. Runs until cancelled."""
    said = _lost_notice(config.hosts, config.port)
    while config.address_origin in (OWN, DETECTED):
        await asyncio.sleep(CHECK_S)
        notices = await asyncio.to_thread(_lost_notice, config.hosts, config.port)
        for notice in notices if notices != said else ():
            print_stderr(notice)
        said = notices


def _keeping_used(chosen: OwnHosts, saved: FirstMachineConfig, registry: NodeRegistry) -> OwnHosts:
    kept = {host: users for host in saved.hosts if host not in chosen.hosts and (users := registry.users_of(host))}
    hosts = (*chosen.hosts, *kept)[:MAX_HOSTS]
    notices = [
        f"Keeping {host} too, because machines have joined through it: {', '.join(kept[host][:MAX_NAMED])}."
        for host in hosts
        if host in kept
    ]
    return OwnHosts(hosts, chosen.origin, notices)


def _lost_notice(hosts: Sequence[str], port: int) -> list[str]:
    if not is_lost(hosts[0]) or not (address := _detect_address()):
        return []
    command = init_command((address, *hosts[1:]))
    return [f"This machine no longer has the address {hosts[0]}. To use {address}, restart with `{command}`. {_remedy(address, port)}"]


def _remedy(address: str, port: int) -> str:
    return (
        f"On each machine that joined through the old one, stop the worker and run `roost join {join(address, port)}`, with no token. "
        "Clients need the new address too. A fixed address, or a DNS name given with --host, avoids this."
    )


def _detect_address() -> str:
    """Return this machine's address on its default route, or ""."""
    addresses = (reachable_host(wildcard) for wildcard in ("0.0.0.0", "::"))  # noqa: S104 - nothing is bound
    return next((each for each in addresses if not is_local_only(each)), "")


def _host_name() -> tuple[str, ...]:
    with suppress(InvalidField):
        return (canonical_host(socket.gethostname(), "host"),)
    return ()
