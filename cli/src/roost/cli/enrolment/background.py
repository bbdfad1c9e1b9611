"""Background work that `roost init` and `roost join` share: renewing certificates, and waiting until the services are ready."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from cryptography import x509

from roost.cli.certificates import BACKDATE, utc_text
from roost.cli.enrolment.errors import NotAMember
from roost.cli.runner import print_stderr
from roost.client.client import RoostClient
from roost.client.results import ClusterState
from roost.cluster.errors import RoostError
from roost.cluster.reach import PROBING, REMEDY
from roost.cluster.worker_state import Liveness
from roost.infra.tls import TlsFiles

MAX_CHECK_S: Final = 60.0  # the wall clock is polled, because a long sleep does not count the time that a machine is suspended
READY_POLL_S: Final = 0.25
SLOW_START_S: Final = 30.0


def validity_of(certificate: Path) -> tuple[float, float]:
    """Return a certificate file's issue and expiry times in Unix seconds, or (0, 0) if the file is missing or damaged."""
    try:
        parsed = x509.load_pem_x509_certificate(certificate.read_bytes())
    except OSError, ValueError:
        return 0.0, 0.0
    return (parsed.not_valid_before_utc + BACKDATE).timestamp(), parsed.not_valid_after_utc.timestamp()


async def keep_renewed(certificate: Path, renew: Callable[[], object]) -> None:
    """Keep a TLS certificate valid: call `renew` in a thread after a third of the certificate's lifetime, retrying on errors.

    Runs until cancelled. Raises NotAMember if the machine was removed from the cluster.
    """
    last_error = ""
    while True:
        issued_at, expires_at = validity_of(certificate)
        lifetime_s = expires_at - issued_at
        await asyncio.sleep(min(MAX_CHECK_S, lifetime_s / 20 or MAX_CHECK_S))
        if time.time() < issued_at + lifetime_s / 3:
            continue
        try:
            await asyncio.to_thread(renew)
        except NotAMember:
            raise
        except (RoostError, OSError) as error:
            if str(error) != last_error:
                print_stderr(f"roost: cannot renew the certificate that expires at {utc_text(expires_at)}; retrying: {error}")
            last_error = str(error)
        else:
            if last_error:
                print_stderr("The certificate is renewed.")
            last_error = ""


async def wait_until_ready(
    coordinator: str, tls: TlsFiles, worker: str, log_dir: Path, is_current: Callable[[str], bool] = lambda _: True
) -> ClusterState:
    """Wait until the coordinator at HOST:PORT responds and, unless `worker` is empty, lists that worker as callable. Never gives up.

    The worker's entry counts only if its HOST:PORT `is_current`. After a move, the coordinator lists the former one for some seconds.
    """
    warn_at = time.monotonic() + SLOW_START_S
    has_warned = False
    async with RoostClient(coordinator, tls=tls) as client:
        while True:
            try:
                state = await client.state()
            except RoostError as error:
                problem = str(error)
            else:
                own = next((each for each in state.workers if each.state.node_id == worker), None)
                former_address = "" if own is None or is_current(own.state.address) else own.state.address
                if former_address:
                    own = None
                if not worker or (own is not None and own.liveness is Liveness.LIVE and own.state.reach != PROBING):
                    return state
                problem = f"{worker} has not registered" if own is None else f"no gateway has called {worker} yet"
                if former_address:
                    problem = f"{worker} is still listed at its former address {former_address}"
                if own is not None and own.state.reach_problem and own.liveness is Liveness.SUSPECT and not has_warned:
                    print_stderr(f"roost: {worker} gets no requests yet, because no gateway can call it: {own.state.reach_problem}")
                    print_stderr(f"To fix that, {REMEDY}.")
                    has_warned, warn_at = True, float("inf")
            if time.monotonic() >= warn_at:
                print_stderr(f"Still waiting for the coordinator at {coordinator}: {problem}; the logs are in {log_dir}")
                warn_at = float("inf")
            await asyncio.sleep(READY_POLL_S)
