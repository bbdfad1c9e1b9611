"""Measure the cost of TLS and authentication on Schedule.

    python bench/scheduler/bench_security.py [--json]

Five scheduler servers (scheduler_server.py) run at once and are called in short interleaved runs, so that other load affects them
equally. A ratio is the median over rounds of a server's rate divided by its baseline's. The CPU ratio uses the server's own time per call.
"""

import argparse
import asyncio
import gc
import json
import statistics
import tempfile
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Literal

from bench_rpc import Caller, Sample
from rich.console import Console
from rich.table import Table
from scheduler_server import AuthMode, add_options, server

from roost.cli.certificates import CertificateSubject, make_authority, sign
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token
from roost.infra.files import write_file
from roost.infra.process.lifecycle import freeze_after_start
from roost.infra.rpc.channels import open_channel
from roost.infra.tls import TlsFiles

SECRET: Final = 0o600
TRUST_DOMAIN: Final = "roost"
type AuthVariant = AuthMode | Literal["header"]  # "header" sends a token to the TLS server, which ignores it
# Each variant's baseline and label.
COMPARED: Final[dict[AuthVariant, tuple[AuthVariant, str]]] = {
    "plain": ("plain", "plaintext, no authentication"),
    "tls": ("plain", "TLS"),
    "mtls": ("plain", "mutual TLS"),
    "roles": ("mtls", "roles by certificate, relative to mutual TLS"),
    "header": ("tls", "TLS with an ignored token"),
    "tokens": ("header", "roles by token, relative to an ignored token"),
}


@dataclass(frozen=True, slots=True)
class Result:
    """A result row."""

    asks: str
    against: str
    concurrency: int
    calls_per_s: float
    ratio: float
    server_us: float
    server_cpu_ratio: float


def make_files(folder: Path) -> tuple[dict[AuthMode, TlsFiles | None], str]:
    """Create certificates and a tokens file in `folder`. Return each variant's client TLS files, and a valid token."""
    make_authority(folder, TRUST_DOMAIN)
    for holder in (CertificateSubject(Role.COORDINATOR, "coordinator", ("127.0.0.1",)), CertificateSubject(Role.CLIENT, "client")):
        sign(folder, TRUST_DOMAIN, holder, days=1)
    token = new_token()
    write_file(
        folder / "tokens", "".join(f"{line_for(each, Role.CLIENT, 'ada')}\n" for each in (token, *(new_token() for _ in range(99)))), SECRET
    )
    authority = folder / "authority.pem"
    with_certificate = TlsFiles(folder / "client.pem", folder / "client.key", authority)
    trusting = TlsFiles(authority=authority)
    return {"plain": None, "tls": trusting, "mtls": with_certificate, "roles": with_certificate, "tokens": trusting}, token


async def measure_all(options: argparse.Namespace, folder: Path) -> list[Result]:
    (client_files, token), callers = make_files(folder), dict[AuthVariant, Caller]()
    header = (("authorization", f"Bearer {token}"),)
    async with AsyncExitStack() as stack:
        for variant, tls in client_files.items():
            serving = server(options.workers, options.policy, options.front, auth=variant, folder=folder)
            port, _ = await stack.enter_async_context(serving)
            channel = await stack.enter_async_context(open_channel(f"127.0.0.1:{port}", tls=tls))
            callers[variant] = Caller(channel, header if variant == "tokens" else ())
            if variant == "tls":
                callers["header"] = Caller(channel, header)
        freeze_after_start()
        return [result for concurrency in options.concurrency for result in await measure(callers, concurrency, options)]


async def measure(callers: dict[AuthVariant, Caller], concurrency: int, options: argparse.Namespace) -> list[Result]:
    async def take_sample(variant: AuthVariant) -> Sample:
        return await callers[variant].take_sample(callers[variant].call_unary("schedule", concurrency, options.turn))

    rounds: list[dict[AuthVariant, Sample]] = []
    order = list(callers)
    for _ in range(options.rounds + 1):
        order = [*order[1:], order[0]]  # rotate the order each round
        rounds.append({variant: await take_sample(variant) for variant in order})
    return [result_of(variant, concurrency, rounds[1:]) for variant in COMPARED]  # the first round is warm-up


def result_of(variant: AuthVariant, concurrency: int, rounds: list[dict[AuthVariant, Sample]]) -> Result:
    other = COMPARED[variant][0]
    return Result(
        asks=variant,
        against=other,
        concurrency=concurrency,
        calls_per_s=statistics.median(samples[variant].calls_per_s for samples in rounds),
        ratio=statistics.median(samples[variant].calls_per_s / samples[other].calls_per_s for samples in rounds),
        server_us=statistics.median(samples[variant].server_us for samples in rounds),
        server_cpu_ratio=statistics.median(samples[other].server_us / samples[variant].server_us for samples in rounds),
    )


def show(results: list[Result]) -> None:
    table = Table("server", title="Schedule, by authentication method")
    for heading in ("in flight", "calls/s", "ratio", "CPU µs", "ratio"):
        table.add_column(heading, justify="right")
    for result in results:
        numbers = (f"{result.calls_per_s:,.0f}", f"{result.ratio:.2f}", f"{result.server_us:,.0f}", f"{result.server_cpu_ratio:.2f}")
        table.add_row(next(label for variant, (_, label) in COMPARED.items() if variant == result.asks), str(result.concurrency), *numbers)
    Console(width=120).print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the cost per call of TLS, certificates, tokens and roles.")
    parser.add_argument("--json", action="store_true", help="one JSON object per table row")
    add_options(parser)
    parser.add_argument("--rounds", type=int, default=15, help="runs per server (default 15)")
    parser.add_argument("--turn", type=float, default=0.2, help="seconds per run (default 0.2)")
    parser.add_argument("--concurrency", type=int, nargs="+", default=[1, 32], help="concurrent calls (default 1 32)")
    options = parser.parse_args()
    gc.collect()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure_all(options, Path(folder)))
    if options.json:
        for result in results:
            print(json.dumps(asdict(result)))
    else:
        show(results)


if __name__ == "__main__":
    main()
