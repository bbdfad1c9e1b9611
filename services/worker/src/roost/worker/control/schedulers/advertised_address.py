"""Choose the address that a worker gives to clients, check it against the worker's TLS certificate, and follow its changes."""

import asyncio
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cluster.reach import has_no_address
from roost.infra.process.addresses import is_loopback_host, is_lost, is_wildcard_address, join
from roost.infra.telemetry.logs import get_logger
from roost.worker.control.schedulers.reporter import Reporter
from roost.worker.settings import WorkerSettings
lazy from roost.infra.auth.certificates import CertificateHosts, read_certificate_hosts  # the library takes 10 MB, and only TLS needs it

CHECK_S: Final = 2.0


async def follow_address(settings: WorkerSettings, reporter: Reporter) -> None:
    """Advertise another address when this machine loses the one in use, as after a new DHCP lease. Runs until cancelled.

    A stated address may be a router's, or the placeholder of a machine behind NAT. So it is replaced only if a renewed certificate no
    longer covers it.
    """
    if not is_wildcard_address(settings.host) or (settings.advertise and settings.tls_certificate is None):
        return
    while True:
        await asyncio.sleep(CHECK_S)
        host, _, port = reporter.builder.address.rpartition(":")
        host = host.strip("[]")
        if not (is_lost(host) or has_no_address(host)):
            continue
        address = await asyncio.to_thread(_next_address, settings, host, int(port))
        if address and address != reporter.builder.address:
            get_logger().info("address_changed", old=reporter.builder.address, new=address)
            reporter.builder.address = address


def _next_address(settings: WorkerSettings, lost: str, port: int) -> str:
    """Return the HOST:PORT to advertise in place of a lost host, or "" if there is none yet. Blocks."""
    if settings.tls_certificate is None:
        address = settings.address(port)
        return "" if is_loopback_host(address.rpartition(":")[0].strip("[]")) else address
    if (certificate := _read_hosts(settings.tls_certificate)) is None or (settings.advertise and certificate.covers(lost)):
        return ""
    host = next(filter(has_no_address, certificate.hosts), "") or _host_of_this_machine(certificate)
    return join(host, port) if host else ""


def _read_hosts(path: Path) -> CertificateHosts | None:
    try:
        return read_certificate_hosts(path.read_bytes())
    except OSError, ValueError:  # the file is being replaced; the server has already validated it
        return None


def advertised_address(settings: WorkerSettings, port: int) -> str:
    """Return the HOST:PORT that clients should dial, and log an error if the worker's certificate does not cover that host.

    Without --advertise, a worker that listens on all interfaces prefers a host from its certificate that leads to this machine. Blocks on
    DNS lookups.
    """
    address = settings.address(port)
    if settings.tls_certificate is None or (certificate := _read_hosts(settings.tls_certificate)) is None:
        return address
    host = address.rpartition(":")[0].strip("[]")
    if certificate.covers(host):
        return address
    if not settings.advertise and is_wildcard_address(settings.host) and (covered := _host_of_this_machine(certificate)):
        return join(covered, port)
    get_logger().error(
        "certificate_mismatch",
        why=f"this worker advertises {host}, but {settings.tls_certificate} is for {certificate.describe_hosts()}; clients will reject it",
        fix=f"pass --advertise with a host from the certificate, or issue one with `roost certs add --host {host}`",
    )
    return address


def _host_of_this_machine(certificate: CertificateHosts) -> str:
    """Return the certificate's first host that resolves to a non-loopback address of this machine, or ""."""
    for host in certificate.hosts:
        with suppress(OSError, UnicodeError):
            addresses = {str(found[4][0]) for found in socket.getaddrinfo(host, None)}
            if any(not (each.startswith("127.") or each == "::1") and not is_lost(each) for each in addresses):
                return host
    return ""
