"""Collect the data for `roost doctor` from schedulers, workers, sidecars and local files."""

import asyncio
import json
import os
import socket
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

import grpc
from cryptography import x509

from roost.cli.connection import Connection
from roost.cli.doctor.findings import (
    Finding,
    broken,
    check_agreement,
    check_engines,
    check_keys,
    check_minimums,
    check_overcommit,
    check_state,
    check_versions,
    warning,
)
from roost.cli.doctor.monitoring import GRAFANA_TOKEN_VARIABLE, check_grafana, check_prometheus
from roost.cli.entry_warnings import server_warnings
from roost.client.client import RoostClient
from roost.client.results import ClusterState, ModelForecast, WorkerSnapshot
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.model_spec import COMMAND
from roost.cluster.reach import DIAL_OUT, RELAY, REMEDY, is_called_directly
from roost.cluster.worker_state import Liveness
from roost.flow.schedulers import parse_schedulers, parse_target
from roost.infra.auth.tenants import read_tenants
from roost.infra.auth.tokens import check_tokens_file
from roost.infra.catalogue_file import ignored_settings, read_catalogue
from roost.infra.health_call import HEALTH_SERVICES, check_health
from roost.infra.model_folder import MAX_DEPTH, files_too_deep, find_models, is_model_path
from roost.infra.peer_network import address_for_client, is_on_peer_network
from roost.infra.process.memory_limit import machine_memory_bytes, physical_memory_bytes
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.tls_diagnosis import diagnose_tls
from roost.infra.tls import TlsFiles
from roost.infra.version import installed_version
from roost.v1 import worker_pb2
from roost.v1.worker_pb2_grpc import WorkerStub

EXPIRY_WARNING: Final = timedelta(days=14)  # warn about certificates that expire sooner
MAX_CONCURRENT_CALLS: Final = 32
LOOPBACK: Final = frozenset({"127.0.0.1", "::1", "localhost"})
_BROKEN_FILES: Final = {  # what follows from each, and the event in the log
    "tokens": ("only tokens on its valid lines are accepted", "tokens_not_reloaded"),
    "tenants": ("the last valid limits still apply", "tenants_not_reloaded"),
    "models": ("the last valid models are still served, but a restart would fail", "catalogue_not_reloaded"),
}
MAX_DESCRIBED: Final = 200  # models


async def run_checks(
    connection: Connection, catalogue: Path | None, *, prometheus: str, grafana: str, timeout_s: float, gateways: Sequence[str] = ()
) -> AsyncGenerator[Finding]:
    """Run all checks and yield the findings. `prometheus` and `grafana` are URLs; empty skips that check.

    `gateways` are gRPC addresses. They must be given because the cluster does not track its gateways.
    """
    for finding in (*_check_certificates(connection.tls), *_check_catalogue(catalogue)):
        yield finding
    views: dict[str, ClusterState] = {}
    for target in connection.targets:
        try:
            async with Connection([target], connection.tls).client(timeout_s=timeout_s) as client:
                views[target] = await client.state()
        except InvalidField:  # invalid address or TLS options
            raise
        except RoostError as error:
            fix = "start `roost serve`, or check that Roost is running, that this address is its gRPC port, and that the TLS options match"
            yield broken(f"{target}: {error}", fix)
    for finding in await _check_config_files(connection, views, gateways, timeout_s):
        yield finding
    if not views:
        return
    fullest = max(views.values(), key=lambda view: view.active_workers)
    # On the peer network, this command has a container of its own, whose limit is not the workers'.
    machine_bytes = physical_memory_bytes() if is_on_peer_network() else machine_memory_bytes()
    overcommitted = check_overcommit(fullest, LOOPBACK | {socket.gethostname()}, machine_bytes)
    minimums = check_minimums(await _fetch_forecasts(connection, timeout_s))
    of_state = (*check_state(fullest, time.time()), *minimums, *check_agreement(views), *overcommitted)
    for finding in (*of_state, *check_versions(await fetch_versions(connection, fullest.workers, gateways, timeout_s))):
        yield finding
    live = sum(worker.liveness is Liveness.LIVE for worker in fullest.workers)
    unreachable = await check_reachability(fullest.workers, connection.tls, timeout_s, partial(_fetch_workers, connection, timeout_s))
    scraped = await asyncio.to_thread(check_prometheus, prometheus, live, timeout_s)
    grafana_findings = await asyncio.to_thread(check_grafana, grafana, live, timeout_s, os.environ.get(GRAFANA_TOKEN_VARIABLE, ""))
    for finding in chain(
        unreachable, scraped, grafana_findings, check_engines(await fetch_fingerprints(fullest.workers, connection.tls, timeout_s))
    ):
        yield finding
    async for finding in _check_gossip_keys(connection, timeout_s):
        yield finding


async def _check_config_files(
    connection: Connection, views: Mapping[str, ClusterState], gateways: Sequence[str], timeout_s: float
) -> list[Finding]:
    """Report schedulers, live workers and gateways whose tokens, tenants or models file is invalid."""
    schedulers = [str(target) for target in parse_schedulers(connection.targets).order()]
    workers = [address_for_client(worker.state) for view in views.values() for worker in _with_open_port(view.workers)]
    servers = [address for address in dict.fromkeys([*schedulers, *workers]) if address]
    addresses = [str(parse_target(gateway, "gateway")) for gateway in gateways]
    return [*await check_servers(servers, connection.tls, timeout_s), *await check_gateways(addresses, connection.tls, timeout_s)]


async def fetch_versions(
    connection: Connection, workers: Sequence[WorkerSnapshot], gateways: Sequence[str], timeout_s: float
) -> dict[str, str]:
    """Return the Roost version of this command, and of each scheduler, live worker and gateway that responds."""
    addresses = {f"the scheduler at {target}": str(target) for target in parse_schedulers(connection.targets).order()}
    live = [each.state for each in _with_open_port(workers)]
    addresses |= {state.node_id: address_for_client(state) for state in live}
    addresses |= {f"the gateway at {gateway}": str(parse_target(gateway, "gateway")) for gateway in gateways}
    limit = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    async def version_at(address: str) -> str:
        async with limit:
            return (await asyncio.to_thread(check_health, address, tls=connection.tls, deadline_s=timeout_s)).version

    versions = zip(addresses, await asyncio.gather(*map(version_at, addresses.values())), strict=True)
    return {"this command": installed_version(), **{name: version for name, version in versions if version}}


async def check_reachability(
    workers: Sequence[WorkerSnapshot],
    tls: TlsFiles | None,
    timeout_s: float,
    fetch_workers: Callable[[], Awaitable[Sequence[WorkerSnapshot]]] | None = None,
) -> list[Finding]:
    """Check that each live worker is reachable from this machine at its advertised address.

    After a failure, `fetch_workers` is called, and a worker that has moved or has dialled out meanwhile is not reported.
    """
    limit = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    async def call(worker: WorkerSnapshot) -> Finding | None:
        name, address = worker.state.node_id, address_for_client(worker.state)
        async with limit:
            health = await asyncio.to_thread(check_health, address, tls=tls, deadline_s=timeout_s)
        if health.is_serving or (health.status == "NOT_SERVING" and worker.state.is_draining):
            return None
        if mismatch := await _tls_mismatch(address, tls, timeout_s):
            fix = f"give {name} a certificate for the host that it advertises (`roost certs add --host`), or change its --advertise"
            return broken(f"{name} cannot be called at {address}: {mismatch}", fix)
        fix = f"gateways and gRPC clients call workers directly: {REMEDY}"
        return broken(f"{name} is unreachable from this machine at {address}: {health.status}", fix)

    called = _with_open_port(workers)
    findings = await asyncio.gather(*map(call, called))
    later = await fetch_workers() if fetch_workers is not None and any(findings) else ()
    return [finding for worker, finding in zip(called, findings, strict=True) if finding is not None and not _has_moved(worker, later)]


def _has_moved(worker: WorkerSnapshot, later: Sequence[WorkerSnapshot]) -> bool:
    state = next((each.state for each in later if each.state.node_id == worker.state.node_id and each.liveness is Liveness.LIVE), None)
    return state is not None and (state.address != worker.state.address or state.reach in (DIAL_OUT, RELAY))


async def _fetch_workers(connection: Connection, timeout_s: float) -> Sequence[WorkerSnapshot]:
    try:
        async with connection.client(timeout_s=timeout_s) as client:
            return (await client.state()).workers
    except RoostError:
        return ()


def _with_open_port(workers: Sequence[WorkerSnapshot]) -> list[WorkerSnapshot]:
    """Return the live workers that can be called at their address. A gateway has checked those that dial out."""
    return [each for each in workers if each.liveness is Liveness.LIVE and is_called_directly(each.state.address, each.state.reach)]


async def _tls_mismatch(address: str, tls: TlsFiles | None, timeout_s: float) -> str:
    if tls is None:
        return ""
    host, _, port = address.rpartition(":")
    return await diagnose_tls(host.strip("[]"), int(port), tls, timeout_s)


async def fetch_fingerprints(workers: Sequence[WorkerSnapshot], tls: TlsFiles | None, timeout_s: float) -> dict[str, Mapping[str, str]]:
    """Fetch each model's engine build and settings from live workers, to compare replicas. Unreachable workers map to {}.

    A worker is called only if one of its loaded models is also loaded on another worker.
    """
    live = _with_open_port(workers)
    replica_counts = Counter(model for worker in live for model in worker.state.ready_models)
    limit = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    async def fetch(worker: WorkerSnapshot) -> tuple[str, Mapping[str, str]]:
        response = worker_pb2.GetStateResponse()
        async with limit, open_channel(address_for_client(worker.state), tls=tls, has_retries=False) as channel:
            with suppress(grpc.aio.AioRpcError):
                response = await WorkerStub(channel).GetState(worker_pb2.GetStateRequest(), timeout=timeout_s)
        return worker.state.node_id, response.fingerprints

    return dict(
        await asyncio.gather(*(fetch(worker) for worker in live if any(replica_counts[name] > 1 for name in worker.state.ready_models)))
    )


async def _fetch_forecasts(connection: Connection, timeout_s: float) -> Sequence[ModelForecast]:
    try:
        async with connection.client(timeout_s=timeout_s) as client:
            return await client.forecast()
    except RoostError:  # such as a role that may not read them
        return ()


async def _check_gossip_keys(connection: Connection, timeout_s: float) -> AsyncGenerator[Finding]:
    """Check that all gossip sidecars encrypt their traffic with the same key. Yields nothing if the cluster does not use gossip."""
    in_use: dict[str, str] = {}
    try:
        async with connection.sidecars(timeout_s=timeout_s) as client:
            members = [member for member in (await client.members()).members if member.grpc_address]
        for member in members:
            async with Connection([member.grpc_address], connection.tls).sidecars(timeout_s=timeout_s) as client:
                in_use[member.node_id] = next((key.key_id for key in await client.keys() if key.is_in_use), "none")
    except RoostError:  # no sidecar, an unreachable one, or the caller is not an operator
        return
    for finding in check_keys(in_use):
        yield finding


def _check_certificates(tls: TlsFiles | None) -> Iterator[Finding]:
    for path in () if tls is None else (tls.authority, tls.certificate):
        if path is None:
            continue
        try:
            first = min(x509.load_pem_x509_certificates(path.read_bytes()), key=_renewal_overdue_at)
        except (OSError, ValueError) as error:
            yield broken(f"{path} cannot be read as a certificate: {error}", "give a PEM file")
            continue
        now, expires_at = datetime.now(UTC), first.not_valid_after_utc
        if _renewal_overdue_at(first) < now:
            fix = "check that `roost init` is running, which renews its certificates; renew others with `roost certs add`"
            when = f"{expires_at:%Y-%m-%d %H:%M} UTC"
            yield broken(f"{path} has expired ({when})", fix) if expires_at < now else warning(f"{path} expires soon ({when})", fix)


def _renewal_overdue_at(certificate: x509.Certificate) -> datetime:
    """Return when to start warning. Short-lived certificates are renewed automatically, well before their last third."""
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return certificate.not_valid_after_utc - min(EXPIRY_WARNING, lifetime / 3)


def _check_catalogue(path: Path | None) -> Iterator[Finding]:
    """Check that the model list (models.toml) parses and its absolute model paths exist. For a model folder, report skipped files."""
    if path is None:
        return
    is_folder = is_model_path(path)
    try:
        catalogue = read_catalogue(path, "--models")
        skipped = find_models(path).skipped if is_folder else {}
        ignored = [] if is_folder or path.is_fifo() else ignored_settings(path, "--models")
    except (CannotStart, RoostError, OSError) as error:
        yield broken(f"{path}: {error}", "give a folder with models" if is_folder else "fix the reported line")
        return
    too_deep: list[Path] = []
    with suppress(OSError):  # too many files to search
        too_deep = files_too_deep(path) if is_folder else []
    for why in ignored:
        yield warning(f"{path}: {why}", "correct that entry")
    for name, why in skipped.items():
        yield warning(f"{path / name} is not served: {why}", "correct that, or move the file out of the folder")
    for file in too_deep:
        yield warning(
            f"{file} is not served: it lies more than {MAX_DEPTH} folders deep", "move it up, or link to its folder from higher up"
        )
    for spec in catalogue:
        for why in server_warnings(spec):
            yield warning(f"{path}: {why}", "correct that entry, unless its workers run elsewhere")
        kind, _, where = spec.source.partition(":")
        file = Path(where).expanduser()
        if kind == "path" and file.is_absolute() and not file.exists():
            yield broken(f"{path}: {spec.name} refers to {file}, which does not exist", "provide the file, or correct the source")


def check_local_files(*, tokens: Path | None, tenants: Path | None) -> Iterator[Finding]:
    """Report the first error in the bearer tokens file and in the tenant limits file. A file that is not given is skipped."""
    for path, check in ((tokens, check_tokens_file), (tenants, read_tenants)):
        if path is not None:
            try:
                check(path)
            except CannotStart as error:
                yield broken(str(error), "fix the file; servers reload it within 1 s")


async def check_servers(addresses: Sequence[str], tls: TlsFiles | None, timeout_s: float) -> list[Finding]:
    """Report each server whose tokens, tenants or models file is invalid. Servers that cannot be checked are skipped."""
    limit = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    async def check(address: str, service: str, kind: str) -> Finding | None:
        async with limit:
            health = await asyncio.to_thread(check_health, address, service=service, tls=tls, deadline_s=timeout_s)
        if health.status != "NOT_SERVING":
            return None
        consequence, event = _BROKEN_FILES[kind]
        return broken(
            f"{address}: its {kind} file is missing or has an error; {consequence}",
            f"fix the file: `{event}` in the server's log names the error, and so does `roost doctor --{kind} FILE`",
        )

    checks = (check(address, service, kind) for address in addresses for service, kind in HEALTH_SERVICES.items())
    return [finding for finding in await asyncio.gather(*checks) if finding is not None]


async def check_gateways(addresses: Sequence[str], tls: TlsFiles | None, timeout_s: float) -> list[Finding]:
    """Report each gateway that is not serving at its gRPC address, or whose bearer token file or tenant limits file is invalid."""
    findings: list[Finding] = []
    for address in addresses:
        health = await asyncio.to_thread(check_health, address, tls=tls, deadline_s=timeout_s)
        if health.is_serving:
            findings += await check_servers([address], tls, timeout_s)
        else:
            fix = "check that it runs, that this is its gRPC port (--port), and that the TLS options match"
            why = await _tls_mismatch(address, tls, timeout_s) or health.status
            findings.append(broken(f"the gateway at {address} is not serving: {why}", fix))
    return findings


async def check_reasoning_parsers(client: RoostClient) -> list[Finding]:
    """Suggest a reasoning parser for each vLLM or SGLang model that needs one and has none."""
    models = [each.model for each in await client.models()]
    names = [each.name for each in models if each.engine == COMMAND and not each.base][:MAX_DESCRIBED]
    findings = []
    for name in names:
        if args := (await client.admin.describe(name)).reasoning_args:
            problem = f"{name} returns its reasoning as a part of `content`"
            findings.append(warning(problem, f"unless your clients expect that, add {json.dumps(list(args))} to its `args`"))
    return findings
