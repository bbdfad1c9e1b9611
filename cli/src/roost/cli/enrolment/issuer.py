"""Approve or reject machines' requests to join the cluster or renew a certificate, sign the certificates, and write the audit log."""

import datetime as dt
import heapq
import time
from collections.abc import Callable
from typing import Final, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from pydantic import ValidationError

from roost.cli.certificates import CertificateSubject, certificate_pem, load_authority, load_or_create_key, read_revocations, utc_text
from roost.cli.enrolment import messages
from roost.cli.enrolment.errors import AddressNotAllowed, EnrolmentRejected, NodeNameTaken, NotAMember, WrongCluster
from roost.cli.enrolment.hosts import canonical_host, canonical_hosts, init_command
from roost.cli.enrolment.join_token import pin_of, public_key_pem
from roost.cli.enrolment.messages import AuthorityRequest, EnrolmentGrant, EnrolRequest, JsonRecord, RenewRequest, SignedRevocations
from roost.cli.enrolment.registry import JoinedNode, NodeRegistry
from roost.cli.enrolment.removal import recover_revocations
from roost.cli.enrolment.state import GOSSIP_KEYS_FILE, FirstMachineConfig, StateFolder, first_problem
from roost.cli.subcommands.credentials import LOCAL_HOSTS
from roost.cluster.errors import InvalidField
from roost.cluster.reach import NO_ADDRESS
from roost.infra.auth.revocations import Cutoffs
from roost.infra.auth.roles import Role
from roost.infra.files import SHARED, replace_file
from roost.infra.process.addresses import is_lost, join

MAX_OTHER_SEEDS: Final = 4  # gossip seeds beside the first machine, for a restart while the first machine is down
AuditFields = dict[str, object]


class CertificateIssuer:
    """Holds the cluster's CA key and issues all certificates. Methods block on file IO, and may be called from several threads."""

    def __init__(self, folder: StateFolder, config: FirstMachineConfig, clock: Callable[[], float] = time.time) -> None:
        """Read the CA from `folder`. `clock` returns Unix seconds. Raises InvalidField or OSError."""
        self._folder = folder
        self._config = config
        self._clock = clock
        self._authority = load_authority(folder.path)
        self._pin = pin_of(self._authority.certificate)
        self._own_hosts = tuple(dict.fromkeys((*config.hosts, *LOCAL_HOSTS)))

    def renew_own(self) -> None:
        """Reissue the TLS certificates of this machine's services and of the cluster's administrator. Private keys are reused."""
        config = self._config
        holders = [
            CertificateSubject(Role.COORDINATOR, "coordinator", self._own_hosts),
            CertificateSubject(Role.GATEWAY, "gateway", self._own_hosts),
            CertificateSubject(Role.OPERATOR, "operator"),
        ]
        if config.has_worker:
            holders.append(CertificateSubject(Role.WORKER, config.name, config.hosts))
        if config.has_sidecars:
            holders.append(CertificateSubject(Role.SIDECAR, config.name, config.hosts))
        for holder in holders:
            key = load_or_create_key(self._folder.path / f"{holder.role.value}.key")
            replace_file(self._folder.path / f"{holder.role.value}.pem", self._sign(holder, key.public_key()), SHARED)
        self._folder.audit("own_certificates_renewed", roles=[each.role.value for each in holders], expires=utc_text(self._expiry()))

    def respond(self, path: str, body: bytes, source: str) -> JsonRecord:
        """Handle a join or renewal request from the IP address `source`. Raises EnrolmentRejected, OSError or InvalidField."""
        if path == messages.REVOCATIONS_PATH:
            return messages.RevocationsResponse(digest=messages.digest_of(read_revocations(self._authority.revocations)))
        audited: AuditFields = {"peer": source}
        handlers = {messages.AUTHORITY_PATH: self._authority_for, messages.JOIN_PATH: self._enrol, messages.RENEW_PATH: self._renew}
        try:
            try:
                return handlers[path](body, source, audited)
            except ValidationError as error:
                raise EnrolmentRejected(f"the request is malformed ({first_problem(error)})") from error
        except EnrolmentRejected as rejection:
            self._folder.audit("renewal_refused" if path == messages.RENEW_PATH else "join_refused", reason=rejection.reason, **audited)
            raise

    def _authority_for(self, body: bytes, _source: str, audited: AuditFields) -> JsonRecord:
        request = AuthorityRequest.model_validate_json(body)
        audited["token_id"] = request.token_id
        if request.pin != self._pin:
            raise WrongCluster("the join token belongs to another cluster")
        return messages.AuthorityResponse(authority=certificate_pem(self._authority.certificate))

    def _enrol(self, body: bytes, source: str, audited: AuditFields) -> JsonRecord:
        request = EnrolRequest.model_validate_json(body)
        audited.update(token_id=request.token_id, node=request.name, hosts=request.hosts)
        with self._folder.registry() as registry:
            registry.check_token(request.token_id, request.secret, self._clock())
            holder, key = _requested_holder(request.name, request.hosts), _public_key_of(request.csr)
            server = self._check_server_host(request.server)
            node = JoinedNode(
                public_key=public_key_pem(key),
                hosts=holder.hosts,
                source=source,
                token_id=request.token_id,
                expires_at=self._expiry(),
                server=server,
                cutoff=read_revocations(self._authority.revocations).get(holder.identity, 0),
            )
            grant = self._grant_or_leave_out_address(registry, holder, node, is_detected=request.is_detected)
            self._folder.audit("node_joined", **audited, expires=utc_text(node.expires_at))
        return grant

    def _renew(self, body: bytes, source: str, audited: AuditFields) -> JsonRecord:
        request = RenewRequest.model_validate_json(body)
        audited.update(node=request.name, hosts=request.hosts)
        if request.latest_revoked is not None:
            self._take_back(request.latest_revoked)
        with self._folder.registry() as registry:
            known = registry.nodes.get(request.name)
            statement = messages.renewal_statement(self._pin, request.name, request.hosts)
            if known is None or not _is_signed_by(_stored_key(known), statement, request.signature):
                raise NotAMember(f"{request.name} is not a member of this cluster, or was removed; join again with a new token")
            holder = _requested_holder(request.name, request.hosts)
            # Without a token, a machine may add only the address that its request comes from, as after a new DHCP lease.
            for host in set(holder.hosts) - {*known.hosts, source}:
                if not request.is_detected:
                    raise AddressNotAllowed(f"{request.name} did not join with the address {host}; join again with a token to change it")
                holder = _requested_holder(request.name, (NO_ADDRESS,))
            server = known.server if request.server in ("", known.server) else self._check_server_host(request.server)
            node = known.model_copy(update={"hosts": holder.hosts, "source": source, "expires_at": self._expiry(), "server": server})
            grant = self._grant_or_leave_out_address(registry, holder, node, is_detected=request.is_detected)
            self._folder.audit("certificate_renewed", **audited, expires=utc_text(node.expires_at))
        return grant

    def _take_back(self, latest: SignedRevocations) -> None:
        """Apply the revocations that this CA has signed, but that its list lacks since a restore. Anybody may bring them."""
        present = read_revocations(self._authority.revocations)
        lost = {holder: cutoff for holder, cutoff in latest.revoked.items() if cutoff > present.get(holder, 0)}
        if lost and _is_signed_by(self._authority.key.public_key(), messages.revocations_statement(latest.revoked), latest.signature):
            recover_revocations(self._folder, lost)

    def _signed_latest(self, revoked: Cutoffs) -> SignedRevocations:
        latest = dict(heapq.nlargest(messages.MAX_SIGNED_REVOCATIONS, revoked.items(), key=lambda entry: entry[1]))
        signature = self._authority.key.sign(messages.revocations_statement(latest), ec.ECDSA(hashes.SHA256()))
        return SignedRevocations(revoked=latest, signature=signature.hex())

    def _check_server_host(self, server: str) -> str:
        """Return the host that a machine has dialled. Reject it if the coordinator's certificate lacks it, because TLS would fail."""
        try:
            host = canonical_host(server, "address")
        except InvalidField as error:
            raise AddressNotAllowed(str(error)) from error
        if host in self._own_hosts:
            return host
        hosts = self._config.hosts
        restart = f"restart the first machine with `{init_command((*hosts, host))}`"
        raise AddressNotAllowed(
            f"the cluster's certificates cover {', '.join(hosts)} but not {host}; join through one of those, or "
            + ("set ROOST_ADVERTISE_HOST on the first machine to a name that all machines reach" if self._config.services else restart)
        )

    def _grant_or_leave_out_address(
        self, registry: NodeRegistry, holder: CertificateSubject, node: JoinedNode, *, is_detected: bool
    ) -> EnrolmentGrant:
        """Behind NAT, a machine's own address may be another's too. It then gets none, and is called over connections that it opens."""
        try:
            return self._grant(registry, holder, node)
        except AddressNotAllowed:
            was_own = node.source in self._own_hosts and is_lost(node.source)
            if not is_detected or (node.source in node.hosts and not was_own):
                raise
        return self._grant(registry, _requested_holder(holder.name, (NO_ADDRESS,)), node.model_copy(update={"hosts": (NO_ADDRESS,)}))

    def _grant(self, registry: NodeRegistry, holder: CertificateSubject, node: JoinedNode) -> EnrolmentGrant:
        config, key = self._config, _stored_key(node)
        if holder.name in config.services:
            raise NodeNameTaken(f"{holder.name} is the name of a service on the first machine; choose another with --node-id")
        registry.admit(holder.name, node, first_name=config.name, first_hosts=(*self._own_hosts, *config.services))
        sidecar = None
        if config.has_sidecars and holder.hosts[0] != NO_ADDRESS:  # gossip needs direct links
            others = [each.hosts[0] for name, each in registry.nodes.items() if name != holder.name and each.hosts[0] != NO_ADDRESS]
            sidecar = messages.SidecarGrant(
                certificate=self._sign(CertificateSubject(Role.SIDECAR, holder.name, holder.hosts), key),
                gossip_keys=(self._folder.path / GOSSIP_KEYS_FILE).read_text("utf-8"),
                gossip_port=config.gossip_port,
                grpc_port=config.sidecar_port,
                seeds=tuple(join(host, config.gossip_port) for host in (config.hosts[0], *others[:MAX_OTHER_SEEDS])),
            )
        revoked = read_revocations(self._authority.revocations)
        return EnrolmentGrant(
            certificate=self._sign(holder, key),
            coordinator_port=config.coordinator_port,
            sidecar=sidecar,
            hosts=holder.hosts,
            revoked=revoked,
            latest_revoked=self._signed_latest(revoked) if revoked else None,
        )

    def _expiry(self) -> float:
        return self._clock() + self._config.certificate_lifetime_s

    def _sign(self, holder: CertificateSubject, key: ec.EllipticCurvePublicKey) -> str:
        lifetime, now = dt.timedelta(seconds=self._config.certificate_lifetime_s), dt.datetime.fromtimestamp(self._clock(), dt.UTC)
        return certificate_pem(self._authority.issue(messages.TRUST_DOMAIN, holder, key, lifetime, now))


def _requested_holder(name: str, hosts: tuple[str, ...]) -> CertificateSubject:
    try:
        return CertificateSubject(Role.WORKER, name, canonical_hosts(hosts, "advertise"))
    except InvalidField as error:
        raise (AddressNotAllowed if error.field == "advertise" else EnrolmentRejected)(str(error)) from error


def _public_key_of(csr_pem: str) -> ec.EllipticCurvePublicKey:
    """Return the public key of a certificate signing request (CSR). The CSR's names and extensions are ignored."""
    try:
        csr = x509.load_pem_x509_csr(csr_pem.encode())
        key, is_signed = csr.public_key(), csr.is_signature_valid
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise EnrolmentRejected("the certificate signing request cannot be parsed") from error
    if not (is_signed and isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1)):
        raise EnrolmentRejected("the certificate signing request must hold a P-256 key and be signed with it")
    return key


def _stored_key(node: JoinedNode) -> ec.EllipticCurvePublicKey:
    return cast("ec.EllipticCurvePublicKey", serialization.load_pem_public_key(node.public_key.encode()))


def _is_signed_by(key: ec.EllipticCurvePublicKey, statement: bytes, signature: str) -> bool:
    try:
        key.verify(bytes.fromhex(signature), statement, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature, ValueError:
        return False
    return True
