"""The address by which other machines reach this one."""

from __future__ import annotations

from roost.service.process.addresses import reachable_host


def advertised_host(host: str, override: str = "") -> str:
    """Return the host that workers advertise: `override` if set, else `host`, or this machine's address if `host` is a wildcard."""
    return override or reachable_host(host)
