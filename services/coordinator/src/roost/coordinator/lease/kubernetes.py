"""Leader election through a Kubernetes Lease, as Kubernetes controllers do it.

The holder renews the Lease each round. Writes carry the resourceVersion, so only one of 2 racing writes succeeds. Followers wait one lease
duration, by their own clocks, after the last renewal that they saw. The term (a leader number that lets workers reject old leaders) is the
acquire time, forced above the previous term, so it increases despite clock skew or a deleted Lease. The duration is longer than with etcd
because the shared API server can stall.
"""

import asyncio
import json
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from pathlib import Path
from typing import Final

lazy import aiohttp

from roost.cluster.values import Table, table
from roost.coordinator.lease.leadership import Leadership
from roost.infra.process.addresses import join
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import get_logger
lazy from roost.infra.http.client import HttpClient

LEASE_S: Final = 8  # how long followers wait for a silent leader
MARGIN_S: Final = 0.5  # the leader steps down this much early, for in-flight decisions and clock drift
ROUND_S: Final = 0.8
CALL_TIMEOUT_S: Final = 3.0  # timeout of one API call; a term outlasts 2 timeouts in a row
ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")  # the pod's service account mount

EPOCH: Final = datetime.fromtimestamp(0, UTC)
log = get_logger()


@dataclass(frozen=True, slots=True)
class ApiServer:
    """A minimal Kubernetes API client. `account` is the folder with `token` (reread on each call), `namespace` and `ca.crt`."""

    url: str
    account: Path = ACCOUNT

    @property
    def leases(self) -> str:
        """The URL of the Leases in the pod's namespace. Raises OSError."""
        return f"{self.url}/apis/coordination.k8s.io/v1/namespaces/{(self.account / 'namespace').read_text().strip()}/leases"

    async def call(self, method: str, url: str, body: Table | None = None) -> tuple[int, Table]:
        """Send a request and return the HTTP status and JSON body. Raises OSError, ValueError."""
        headers = {"Authorization": f"Bearer {(self.account / 'token').read_text().strip()}"}
        try:
            async with HttpClient(headers, timeout_s=CALL_TIMEOUT_S, tls=lambda: _tls_context(self.account / "ca.crt")) as client:
                reply = await client.call(method, url, json_body=body)
        except aiohttp.ClientError as error:
            raise OSError(str(error)) from error
        return reply.status, table(json.loads(reply.body)) if reply.status < HTTPStatus.BAD_REQUEST else {}


def _tls_context(authority: Path) -> ssl.SSLContext:
    """Return a TLS context that verifies the API server's certificate chain and host name against the CA file `authority`."""
    context = ssl.create_default_context(cafile=authority)
    # Python 3.13 turns on strict mode, which requires key identifiers. The CAs of old clusters, as on EKS, have none.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def in_cluster_api_server(environment: Mapping[str, str], account: Path = ACCOUNT) -> ApiServer:
    """Locate the API server from inside a pod. Raises CannotStart outside a pod or without a service account."""
    host, port = environment.get("KUBERNETES_SERVICE_HOST", ""), environment.get("KUBERNETES_SERVICE_PORT", "443")
    if not host or not (account / "token").exists():
        raise CannotStart("--kubernetes-lease requires a pod with a service account (automountServiceAccountToken: true)")
    return ApiServer(f"https://{join(host, int(port))}", account)


class LeaseElection:
    """One coordinator's participation in the Lease election. `name` identifies it to the others."""

    def __init__(self, server: ApiServer, lease: str, leadership: Leadership, name: str, *, clock: Callable[[], float]) -> None:
        self._server = server
        self._lease = lease
        self._leadership = leadership
        self._name = name
        self._clock = clock
        self._seen: Table = {}
        self._seen_at = clock()
        self._logged: set[str] = set()

    async def run(self) -> None:
        """Take part in the Kubernetes Lease election until cancelled, then give up the leadership immediately."""
        try:
            while True:
                next_round_at = self._clock() + ROUND_S
                try:
                    await self.run_round()
                    self._logged.clear()
                except (OSError, ValueError) as error:
                    self._warn_once(str(error) or type(error).__name__)
                await asyncio.sleep(max(0.0, next_round_at - self._clock()))
        finally:
            await self._resign()

    async def run_round(self) -> None:
        """Renew the Lease, acquire it if it is free, or follow its holder. Raises OSError, ValueError."""
        status, lease = await self._call("GET", f"/{self._lease}")
        is_missing = status == HTTPStatus.NOT_FOUND
        if not is_missing:
            check_status(status)
            if lease != self._seen:
                self._seen, self._seen_at = lease, self._clock()
        spec = table(self._seen.get("spec"))  # the holder of a deleted Lease still leads until that Lease would have expired
        self._leadership.observe(_term_of(spec))
        holder = str(spec.get("holderIdentity") or "")
        if holder not in ("", self._name) and self._clock() < self._seen_at + float(str(spec.get("leaseDurationSeconds") or LEASE_S)):
            self._leadership.follow(holder)
            return
        requested_at = self._clock()
        if is_missing:
            new = {
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": {"name": self._lease},
                "spec": self._acquired_spec({}),
            }
            self._handle_write(*await self._call("POST", "", new), requested_at)
            return
        is_renewed = holder == self._name and self._leadership.is_leading and _term_of(spec) >= self._leadership.highest_term
        wanted = {**spec, "renewTime": format_time(datetime.now(UTC))} if is_renewed else self._acquired_spec(spec)
        self._handle_write(*await self._call("PUT", f"/{self._lease}", {**lease, "spec": wanted}), requested_at)

    def _acquired_spec(self, before: Table) -> Table:
        now = max(datetime.now(UTC), EPOCH + timedelta(microseconds=self._leadership.highest_term + 1))
        changes = before.get("leaseTransitions")
        return {
            "holderIdentity": self._name,
            "leaseDurationSeconds": LEASE_S,
            "acquireTime": format_time(now),
            "renewTime": format_time(now),
            "leaseTransitions": changes + 1 if isinstance(changes, int) else 0,
        }

    def _handle_write(self, status: int, lease: Table, requested_at: float) -> None:
        """Handle the API server's response to this coordinator's write of the Lease. If the write succeeded, act as the leader."""
        if status == HTTPStatus.CONFLICT:  # a rival's write, or a late one of ours: the next round finds out
            return
        check_status(status)
        self._seen, self._seen_at = lease, self._clock()
        term = _term_of(table(lease.get("spec")))
        if not self._leadership.is_leading or term > self._leadership.highest_term:
            log.info("leading", term=term)
        self._leadership.lead(term, requested_at + LEASE_S - MARGIN_S)

    async def _call(self, method: str, path: str, body: Table | None = None) -> tuple[int, Table]:
        return await self._server.call(method, self._server.leases + path, body)

    async def _resign(self) -> None:
        was_leading = self._leadership.is_leading
        self._leadership.follow("")
        spec = table(self._seen.get("spec"))
        if was_leading or spec.get("holderIdentity") == self._name:
            with suppress(OSError, ValueError):  # followers then wait for the Lease to expire
                await self._call("PUT", f"/{self._lease}", {**self._seen, "spec": {**spec, "holderIdentity": ""}})

    def _warn_once(self, why: str) -> None:
        """Log each distinct error once, until the API server responds again."""
        if why not in self._logged:
            self._logged.add(why)
            log.warning("lease_not_reached", why=why)


def _term_of(spec: Table) -> int:
    """Return a Lease's leadership term: its acquire time in microseconds since 1970, or 0 if it has none."""
    acquired = spec.get("acquireTime")
    return (datetime.fromisoformat(acquired) - EPOCH) // timedelta(microseconds=1) if isinstance(acquired, str) else 0


def check_status(status: int) -> None:
    """Raise ValueError for an HTTP error status."""
    if status == HTTPStatus.FORBIDDEN:
        raise ValueError("the service account may not get, create and update leases (coordination.k8s.io)")
    if status >= HTTPStatus.BAD_REQUEST:
        raise ValueError(f"the API server returned {status}")


def format_time(time: datetime) -> str:
    """Format a time as a Kubernetes MicroTime."""
    return time.strftime("%Y-%m-%dT%H:%M:%S.%fZ")
