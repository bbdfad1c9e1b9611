"""Run `roost join`: get certificates from the machine that runs `roost init`, then run a worker and keep the certificates renewed."""

import asyncio
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from roost.cli.certificates import SECRET_MODE, CertificateSubject, certificate_pem, load_or_create_key, read_revocations
from roost.cli.enrolment.background import keep_renewed, validity_of, wait_until_ready
from roost.cli.enrolment.client import EnrolmentClient
from roost.cli.enrolment.errors import EnrolmentUnreachable, NotAMember
from roost.cli.enrolment.hosts import canonical_hosts, is_local_only
from roost.cli.enrolment.join_token import JoinToken
from roost.cli.enrolment.messages import digest_of
from roost.cli.enrolment.services import NODE_KEY_FILE, WORKER_FOLDER, enter_directory_of, joined_machine_processes, tls_files
from roost.cli.enrolment.state import AUTHORITY_FILE, GOSSIP_KEYS_FILE, LOG_FOLDER, JoinedMachineConfig, StateFolder, WorkerFlags
from roost.cli.exits import ExitCode
from roost.cli.local.supervisor import RestartWanted, supervise
from roost.cli.output.devices import ready_lines
from roost.cli.runner import print_stderr
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.reach import NO_INBOUND, has_no_address
from roost.flow.schedulers import parse_target
from roost.infra.auth.revocations import Cutoffs, cutoffs_text, merged, revocations_file
from roost.infra.auth.roles import Role
from roost.infra.config.follower import SNAPSHOT_FILE
from roost.infra.files import SHARED, replace_file
from roost.infra.process.addresses import is_lost, join, reachable_host

NODE_FILE: Final = "node.json"
WORKER_CERTIFICATE: Final = "worker.pem"
ADDRESS_CHECK_S: Final = 1.0
ROUTE_CHECK_S: Final = 10.0  # it may need a DNS lookup
REVOCATIONS_CHECK_S: Final = 1.0
REJECTED_RETRY_S: Final = 4.0  # each rejection is audited


def host_and_port(text: str, field: str) -> tuple[str, int | None]:
    """Split HOST, HOST:PORT or [IPv6]:PORT. Raises InvalidField, naming `field`."""
    if text.count(":") == 1 or "]:" in text:
        target = parse_target(text, field)
        return target.host, target.port
    return text, None


def enrol(
    folder: StateFolder, server: EnrolmentClient, token: JoinToken, name: str, advertise: Sequence[str], worker_flags: WorkerFlags
) -> JoinedMachineConfig:
    """Join this machine to a cluster as `name`, and save its certificates and settings for later restarts.

    If `advertise` is empty, the machine's address is detected automatically. If the cluster refuses, the files of any earlier join are
    kept. Raises InvalidField, EnrolmentRejected or EnrolmentUnreachable.
    """
    if (folder.path / "authority.key").exists():
        raise InvalidField("dir", f"{folder.path} holds a cluster's CA; choose another folder for the worker")
    hosts = CertificateSubject(Role.WORKER, name, _hosts_for(server, advertise)).hosts
    authority = server.fetch_authority(token)
    grant = server.enrol(authority, token, load_or_create_key(folder.path / NODE_KEY_FILE), name, hosts, is_detected=not advertise)
    config = JoinedMachineConfig(
        name=name,
        server_host=server.host,
        server_port=server.port,
        advertise=tuple(advertise),
        hosts=grant.hosts or hosts,
        worker_flags=worker_flags,
        grant=grant,
        own_host=hosts[0],
    )
    with suppress(OSError, InvalidField):
        if folder.authority() != authority:  # with its copy of the previous cluster's database, the worker would refuse this one's
            revocations_file(folder.path / AUTHORITY_FILE).unlink(missing_ok=True)
            (folder.path / WORKER_FOLDER / SNAPSHOT_FILE).unlink()
    replace_file(folder.path / AUTHORITY_FILE, certificate_pem(authority), SHARED)
    _save(folder, config, overwrite_gossip_keys=True)
    return config


def renew(folder: StateFolder, config: JoinedMachineConfig, *, is_starting: bool = False, has_moved: bool = False) -> JoinedMachineConfig:
    """Renew this machine's certificates and return its new settings. Raises EnrolmentRejected or EnrolmentUnreachable.

    Set `is_starting` only before this machine's services start. It overwrites the saved gossip encryption keys with the cluster's. With
    that or `has_moved`, the machine's address is detected again.
    """
    server = EnrolmentClient(config.server_host, config.server_port)
    hosts, own_host = config.hosts, config.own_host

    def get_hosts() -> tuple[str, ...]:
        nonlocal hosts, own_host
        if is_starting or has_moved:
            hosts = _hosts_for(server, config.advertise)
            own_host = hosts[0]
        return hosts

    key = load_or_create_key(folder.path / NODE_KEY_FILE)
    grant = server.renew(
        folder.authority(), key, config.name, get_hosts, is_detected=not config.advertise, latest_revoked=config.grant.latest_revoked
    )
    renewed = config.model_copy(update={"hosts": grant.hosts or hosts, "grant": grant, "own_host": own_host})
    has_new_revocations = grant.revoked != config.grant.revoked  # the removal of a machine replaces the gossip key
    _save(folder, renewed, overwrite_gossip_keys=is_starting or has_new_revocations)
    return renewed


class _Membership:
    """A running machine's settings, as of its last renewal."""

    def __init__(self, folder: StateFolder, config: JoinedMachineConfig) -> None:
        self.config = config
        self._folder = folder
        self._lock = threading.Lock()
        self._route_check_at = 0.0

    def renew(self, *, has_moved: bool = False) -> None:
        with self._lock:
            self.config = renew(self._folder, self.config, has_moved=has_moved)

    def is_current(self, address: str) -> bool:
        """Return whether a worker's HOST:PORT is the one that this machine should have now."""
        config, host = self.config, address.rpartition(":")[0].strip("[]")
        return bool(config.advertise) or (host == config.hosts[0] and not is_lost(host))

    async def follow_revocations(self) -> None:
        """Renew as soon as the cluster revokes a certificate, since that brings its list and its gossip key. Raises NotAMember."""
        server = EnrolmentClient(self.config.server_host, self.config.server_port)
        authority = self._folder.authority()
        while True:
            await asyncio.sleep(REVOCATIONS_CHECK_S)
            try:
                if await asyncio.to_thread(server.revocations_digest, authority) != digest_of(self.config.grant.revoked):
                    await asyncio.to_thread(self.renew)
            except NotAMember:
                raise
            except RoostError, OSError:  # `keep_renewed` reports a lasting failure
                await asyncio.sleep(REJECTED_RETRY_S)

    async def follow_address(self) -> None:
        """Get a new certificate whenever the detected address changes. The worker then advertises its host. Raises NotAMember."""
        while not self.config.advertise:
            await asyncio.sleep(ADDRESS_CHECK_S)
            if is_lost(self.config.detected_host) or await self._has_new_route():
                await self._move()

    async def _has_new_route(self) -> bool:
        """Return whether a machine behind NAT now reaches the cluster from another address, as a laptop does once it is docked."""
        config = self.config
        if not has_no_address(config.hosts[0]) or time.monotonic() < self._route_check_at:
            return False
        self._route_check_at = time.monotonic() + ROUTE_CHECK_S
        [host] = await asyncio.to_thread(_hosts_for, EnrolmentClient(config.server_host, config.server_port), ())
        return host != config.detected_host and not is_local_only(host)

    async def _move(self) -> None:
        """Renew the certificate for the present address, retrying for as long as the former one is lost."""
        before, has_failed = self.config, False
        former = before.detected_host
        while True:
            try:
                await asyncio.to_thread(self.renew, has_moved=True)
                break
            except NotAMember:
                raise
            except (RoostError, OSError) as error:
                if not is_lost(former):
                    if has_failed:
                        print_stderr(f"This machine has the address {former} again.")
                    return
                if not has_failed:
                    print_stderr(f"roost: this machine has lost the address {former}; retrying: {error}")
                has_failed = True
                await asyncio.sleep(ADDRESS_CHECK_S if isinstance(error, EnrolmentUnreachable) else REJECTED_RETRY_S)
        after = self.config
        place = ", behind NAT" if has_no_address(after.hosts[0]) else ""
        print_stderr(f"This machine is now at {after.detected_host}{place}.")
        if after.hosts != before.hosts and (before.grant.sidecar is not None or after.grant.sidecar is not None):
            why = "gossip does not work behind NAT" if after.grant.sidecar is None else "the gossip sidecar needs the new address"
            print_stderr(f"Restarting when the running requests have finished, because {why}.")
            raise RestartWanted


async def run_joined_machine(folder: StateFolder, config: JoinedMachineConfig) -> ExitCode:
    """Run the worker, and its gossip sidecar if any, until a signal stops them. The caller holds the folder's lock.

    Starts even if `roost init` is unreachable, unless the certificate has expired. Raises NotAMember once this machine is removed.
    """
    try:
        config = await asyncio.to_thread(renew, folder, config, is_starting=True)
    except RoostError as error:
        if isinstance(error, NotAMember) or time.time() >= validity_of(folder.path / WORKER_CERTIFICATE)[1]:
            raise
        print_stderr(f"roost: starting with the saved certificate, because it cannot be renewed now: {error}")
    enter_directory_of(config.worker_flags)
    membership = _Membership(folder, config)
    renewing = partial(keep_renewed, folder.path / WORKER_CERTIFICATE, membership.renew)
    while True:
        specs = joined_machine_processes(folder.path, membership.config)
        print(f"Starting {', '.join(spec.name for spec in specs)}; state and logs in {folder.path}", flush=True)
        with suppress(RestartWanted):
            announcing = partial(_announce, folder, membership)
            jobs = renewing, membership.follow_revocations, membership.follow_address, announcing
            return await supervise(specs, folder.path / LOG_FOLDER, *jobs)
        _save(folder, membership.config, overwrite_gossip_keys=True)  # they may have been rotated while this machine was away


def _hosts_for(server: EnrolmentClient, advertise: Sequence[str]) -> tuple[str, ...]:
    """Return the hosts for this machine's certificate: those in `advertise`, or else the local address that routes to `server`."""
    wildcard = "::" if ":" in server.host else "0.0.0.0"  # noqa: S104 - nothing is bound
    given = [host_and_port(each, "advertise")[0] for each in advertise]
    return canonical_hosts(given or [reachable_host(wildcard, towards=[(server.host, server.port)])], "advertise")


def _save(folder: StateFolder, config: JoinedMachineConfig, *, overwrite_gossip_keys: bool) -> None:
    """Write this machine's certificates and settings to its state folder. `overwrite_gossip_keys` also replaces existing gossip keys."""
    if config.grant.revoked:
        file = revocations_file(folder.path / AUTHORITY_FILE)
        revoked: Cutoffs = config.grant.revoked
        with suppress(InvalidField):  # a damaged file is replaced
            revoked = merged(read_revocations(file), revoked)
        replace_file(file, cutoffs_text(revoked), SHARED)
    sidecar = config.grant.sidecar
    if sidecar is not None:
        replace_file(folder.path / "sidecar.pem", sidecar.certificate, SHARED)
        if overwrite_gossip_keys or not (folder.path / GOSSIP_KEYS_FILE).exists():  # a running sidecar rotates the keys in this file
            replace_file(folder.path / GOSSIP_KEYS_FILE, sidecar.gossip_keys, SECRET_MODE)
    replace_file(folder.path / WORKER_CERTIFICATE, config.grant.certificate, SHARED)
    folder.write(NODE_FILE, config)


async def _announce(folder: StateFolder, membership: _Membership) -> None:
    config = membership.config
    coordinator = join(config.server_host, config.grant.coordinator_port)
    tls = tls_files(folder.path, "worker", NODE_KEY_FILE)
    state = await wait_until_ready(coordinator, tls, config.name, folder.path / LOG_FOLDER, membership.is_current)
    own = next(each.state for each in state.workers if each.state.node_id == config.name)
    host = membership.config.hosts[0]  # it may have moved meanwhile
    place = "" if has_no_address(host) else f" at {host}"
    ready = f"Ready. {config.name}{place} is a worker of the cluster at {coordinator}"
    ways = ["The gateway cannot call this machine, so the worker dials out. No port needs to be opened."] if own.reach in NO_INBOUND else []
    print(*ready_lines(state, config.name), *ways, ready, sep="\n", flush=True)
