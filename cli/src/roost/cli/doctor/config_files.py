"""Find broken tokens and tenants files: in running servers through gRPC health checks, and on this machine by reading them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from roost.cli.doctor.findings import Finding, FindingSeverity
from roost.service.auth.tenants import read_tenants
from roost.service.auth.tokens import check_tokens_file
from roost.service.config_health import HEALTH_SERVICES
from roost.service.health_call import check_health
from roost.service.process.startup import CannotStart
from roost.service.tls import TlsFiles

MAX_CONCURRENT_CHECKS: Final = 32
_CONSEQUENCES: Final = {"tokens": "only tokens on its valid lines are accepted", "tenants": "the last valid limits still apply"}


def check_local_files(*, tokens: Path | None, tenants: Path | None) -> Iterator[Finding]:
    """Report the first error in each file that is given."""
    for path, check in ((tokens, check_tokens_file), (tenants, read_tenants)):
        if path is not None:
            try:
                check(path)
            except CannotStart as error:
                yield Finding(FindingSeverity.BROKEN, str(error), "fix the file; servers reload it within 1 s")


async def check_servers(addresses: Sequence[str], tls: TlsFiles | None, timeout_s: float) -> list[Finding]:
    """Report each server whose tokens or tenants file is broken. Unreachable servers and those without this health check are skipped."""
    limit = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)

    async def check(address: str, service: str, kind: str) -> Finding | None:
        async with limit:
            health = await asyncio.to_thread(check_health, address, service=service, tls=tls, deadline_s=timeout_s)
        if health.status != "NOT_SERVING":
            return None
        return Finding(
            FindingSeverity.BROKEN,
            f"{address}: its {kind} file is missing or has an error; {_CONSEQUENCES[kind]}",
            f"fix the file: `{kind}_not_reloaded` in the server's log names the error, and so does `roost doctor --{kind} FILE`",
        )

    checks = (check(address, service, kind) for address in addresses for service, kind in HEALTH_SERVICES.items())
    return [finding for finding in await asyncio.gather(*checks) if finding is not None]


async def check_gateways(addresses: Sequence[str], tls: TlsFiles | None, timeout_s: float) -> list[Finding]:
    """Report each gateway that does not serve at its gRPC address, or has a broken file."""
    findings: list[Finding] = []
    for address in addresses:
        health = await asyncio.to_thread(check_health, address, tls=tls, deadline_s=timeout_s)
        if health.is_serving:
            findings += await check_servers([address], tls, timeout_s)
        else:
            fix = "check that it runs, that this is its gRPC port (--port), and that the TLS options match"
            findings.append(Finding(FindingSeverity.BROKEN, f"the gateway at {address} is not serving: {health.status}", fix))
    return findings
