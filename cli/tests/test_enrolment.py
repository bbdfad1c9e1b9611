"""Joining and renewal between the real enrolment server and client, over TLS on loopback, with an injected clock."""

import asyncio
import http.client
import json
import shutil
import socket
import ssl
import stat
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from hang_timeout import HANG_TIMEOUT_S
from table_checks import assert_command_whole

from roost.cli.certificates import MAX_NAME, CertificateSubject, certificate_pem, new_key, read_revocations, revoke
from roost.cli.enrolment import errors, first_machine, joined_machine, messages, own_hosts, removal
from roost.cli.enrolment.client import EnrolmentClient
from roost.cli.enrolment.commands import INIT_DEFAULTS, stored_database
from roost.cli.enrolment.compose_server import config_of
from roost.cli.enrolment.errors import AddressNotAllowed, NodeNameTaken
from roost.cli.enrolment.issuer import CertificateIssuer
from roost.cli.enrolment.join_token import parse_join_token
from roost.cli.enrolment.server import EnrolmentLimits, EnrolmentServer, listening_socket
from roost.cli.enrolment.services import first_machine_processes, tls_files
from roost.cli.enrolment.state import StateFolder, WorkerFlags
from roost.cli.enrolment.systemd import systemd_unit
from roost.client.transport.channels import ChannelCache
from roost.cluster.errors import InvalidField
from roost.cluster.reach import NO_ADDRESS
from roost.gateway.settings import GatewaySettings
from roost.infra.auth.revocations import PeerCertificate, RevokedCertificates
from roost.infra.auth.roles import Role
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.server_tls import server_context

ROOT = Path(__file__).parents[2]
DAY_S = 86400
LIMITS = EnrolmentLimits(timeout_s=HANG_TIMEOUT_S, rejection_delay_s=0)


@contextmanager
def serving(issuer, files, limits=LIMITS):
    """Run an enrolment server with these TLS files in a thread, and yield a client for it."""
    server, loop = EnrolmentServer(issuer, server_context(replace(files, authority=None), "http/1.1"), limits), asyncio.new_event_loop()
    with listening_socket("127.0.0.1", 0) as listener, closing(loop):
        task = loop.create_task(server.serve(listener))
        thread = threading.Thread(target=loop.run_until_complete, args=(asyncio.wait([task]),))
        thread.start()
        try:
            yield EnrolmentClient("127.0.0.1", listener.getsockname()[1])
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join()
            loop.run_until_complete(asyncio.sleep(0))


@dataclass
class FirstMachine:
    folder: StateFolder
    issuer: CertificateIssuer = field(init=False)
    client: EnrolmentClient = field(init=False)
    ahead_s: float = 0.0

    def token(self, ttl_s=DAY_S):
        return parse_join_token(first_machine.create_join_line(self.folder, ttl_s).split()[-1])

    def join(self, name, *advertise, token=None, client=None, folder=""):
        node = StateFolder(self.folder.path.parent / (folder or name))
        with node.exclusive():
            return node, joined_machine.enrol(node, client or self.client, token or self.token(), name, advertise, WorkerFlags())

    def request(self, **changes):
        """Build a join request as a client other than `roost join` might."""
        token = self.token()
        fields = {"token_id": token.id, "secret": token.secret, "name": "a", "hosts": ["10.0.0.2"], "server": "10.0.0.1"}
        return json.dumps(fields | {"csr": csr_of(new_key())} | changes).encode()

    def audited(self):
        return [json.loads(line) for line in (self.folder.path / "audit.jsonl").read_text().splitlines()]

    def nodes(self):
        with self.folder.registry() as registry:
            return registry.nodes


@contextmanager
def first_machine_in(path, **given):
    first = FirstMachine(StateFolder(path))
    with first.folder.exclusive():
        config = first_machine.merged_config(first.folder, INIT_DEFAULTS, {"name": "first", "hosts": ["10.0.0.1", "gpu-0.test"], **given})
        first_machine.set_up(first.folder, config)
    first.issuer = CertificateIssuer(first.folder, config, lambda: time.time() + first.ahead_s)
    with serving(first.issuer, tls_files(path, "coordinator")) as first.client:
        yield first


@pytest.fixture
def first(tmp_path):
    with first_machine_in(tmp_path / "cluster") as made:
        yield made


def csr_of(key, *extensions):
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name.from_rfc4514_string("CN=operator"))
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def parsed(pem):
    return x509.load_pem_x509_certificate(pem.encode())


def names_in(pem):
    return [str(name.value) for name in parsed(pem).extensions.get_extension_for_class(x509.SubjectAlternativeName).value]


def unverified():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


class RecordingIssuer:
    """A stand-in for a dishonest server: it records request bodies, and offers `authority` whatever the token's pin."""

    def __init__(self, authority):
        self.authority, self.bodies = authority, []

    def respond(self, path, body, source):
        self.bodies.append(body.decode())
        return messages.AuthorityResponse(authority=self.authority)


def test_a_machine_gets_a_worker_certificate_for_exactly_its_addresses(first):
    token = first.token()
    node, config = first.join("a", "GPU-1.test.:8005", "10.0.0.2", token=token)
    assert names_in((node.path / "worker.pem").read_text()) == ["spiffe://roost/worker/a", "gpu-1.test", "10.0.0.2"]
    assert config.grant.sidecar is None
    assert first.audited()[-1].items() >= {"event": "node_joined", "node": "a", "token_id": token.id, "peer": "127.0.0.1"}.items()
    for folder in (node, first.folder):
        assert stat.S_IMODE(folder.path.stat().st_mode) == 0o700
        assert not [path for path in folder.path.iterdir() if token.secret in path.read_text()]


def test_a_cluster_with_sidecars_grants_a_sidecar_certificate_keys_and_seeds(tmp_path):
    with first_machine_in(tmp_path / "cluster", has_sidecars=True) as first:
        first.join("a", "10.0.0.2")
        node, config = first.join("b", "10.0.0.3")
    assert names_in((node.path / "sidecar.pem").read_text()) == ["spiffe://roost/sidecar/b", "10.0.0.3"]
    assert (node.path / "gossip.keys").read_text() == (first.folder.path / "gossip.keys").read_text()
    assert config.grant.sidecar.seeds == ("10.0.0.1:7946", "10.0.0.2:7946")


def test_expired_revoked_and_unknown_tokens_are_rejected_and_audited(first):
    expired, revoked, valid = first.token(60), first.token(), first.token()
    with first.folder.registry() as registry:
        registry.tokens[revoked.id].is_revoked = True
    first.ahead_s = 61
    for token, error in (
        (expired, errors.JoinTokenExpired),
        (revoked, errors.JoinTokenRevoked),
        (replace(valid, secret="0" * 32), errors.JoinTokenUnknown),
        (replace(revoked, secret="0" * 32), errors.JoinTokenUnknown),
        (replace(valid, id="00000000"), errors.JoinTokenUnknown),
    ):
        with pytest.raises(error):
            first.join("a", "10.0.0.2", token=token)
        assert first.audited()[-1].items() >= {"event": "join_refused", "reason": error.reason, "token_id": token.id}.items()
    assert not first.nodes()


def test_a_token_of_another_cluster_is_rejected_and_audited(first, tmp_path):
    with first_machine_in(tmp_path / "other") as other:
        token = other.token()
    with pytest.raises(errors.WrongCluster):
        first.join("a", "10.0.0.2", token=token)
    assert first.audited()[-1].items() >= {"event": "join_refused", "reason": "WRONG_CLUSTER", "token_id": token.id}.items()


@pytest.mark.parametrize("impostor", ["its own CA", "the pinned CA", "both CAs", "a worker's certificate"])
def test_the_secret_goes_only_to_the_first_machine_of_the_pinned_cluster(first, tmp_path, impostor):
    with first_machine_in(tmp_path / "other") as other:
        pinned, foreign = (certificate_pem(each.folder.authority()) for each in (first, other))
    files = tls_files(other.folder.path, "coordinator")
    if impostor == "a worker's certificate":
        files = tls_files(first.join("a", "10.0.0.2")[0].path, "worker", "node.key")
    issuer, token = RecordingIssuer({"its own CA": foreign, "both CAs": pinned + foreign}.get(impostor, pinned)), first.token()
    with serving(issuer, files) as client, pytest.raises(errors.WrongCluster):
        first.join("b", "10.0.0.3", token=token, client=client)
    assert issuer.bodies
    assert token.secret not in "".join(issuer.bodies)


def test_only_the_public_key_is_taken_from_the_signing_request(first):
    key = new_key()
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier("spiffe://roost/operator/x"), x509.DNSName("gpu-0.test")])
    body = first.request(csr=csr_of(key, names, x509.BasicConstraints(ca=True, path_length=None)), role="operator")
    pem = first.issuer.respond(messages.JOIN_PATH, body, "10.0.0.2").certificate
    assert names_in(pem) == ["spiffe://roost/worker/a", "10.0.0.2"]
    assert parsed(pem).public_key() == key.public_key()
    assert not parsed(pem).extensions.get_extension_for_class(x509.BasicConstraints).value.ca


@pytest.mark.parametrize(
    "host",
    [
        *("10.0.0.1", "::ffff:10.0.0.1", "GPU-0.test.", "*.test", "0.0.0.0", "::", "", "spiffe://roost/operator/x", "gpü-0.test"),
        *("localhost", "127.0.0.1", "127.0.0.2", "::1", "0:0::1", "app.localhost", "127.1", "0x7f000001", "10.0.0.9"),
    ],
)
def test_no_certificate_is_issued_for_an_address_of_another_server(first, host):
    first.issuer.respond(messages.JOIN_PATH, first.request(name="other", hosts=["10.0.0.9"]), "10.0.0.9")
    with pytest.raises(errors.AddressNotAllowed):
        first.issuer.respond(messages.JOIN_PATH, first.request(hosts=["10.0.0.2", host]), "10.0.0.2")
    assert first.audited()[-1]["reason"] == "ADDRESS_NOT_ALLOWED"
    assert set(first.nodes()) == {"other"}


def test_a_node_name_does_not_pass_as_a_host_name(first):
    node, _ = first.join("localhost", "10.0.0.2")
    trusting = ssl.create_default_context(cafile=node.path / "authority.pem")
    with serving(first.issuer, tls_files(node.path, "worker", "node.key")) as server:
        with socket.create_connection((server.host, server.port)) as plain:
            trusting.wrap_socket(plain, server_hostname="10.0.0.2").close()
        with socket.create_connection((server.host, server.port)) as plain, pytest.raises(ssl.SSLCertVerificationError):
            trusting.wrap_socket(plain, server_hostname="localhost")


@pytest.mark.parametrize(
    "changes", [{"csr": "none"}, {"csr": csr_of(ec.generate_private_key(ec.SECP384R1()))}, {"name": "../a"}, {"hosts": 7}]
)
def test_a_malformed_request_is_rejected_and_audited(first, changes):
    with pytest.raises(errors.EnrolmentRejected):
        first.issuer.respond(messages.JOIN_PATH, first.request(**changes), "10.0.0.2")
    assert first.audited()[-1]["reason"] == "BAD_REQUEST"


def test_joining_through_a_host_that_the_coordinators_certificate_lacks_is_rejected(first):
    with pytest.raises(errors.AddressNotAllowed):
        first.issuer.respond(messages.JOIN_PATH, first.request(server="alias.test"), "10.0.0.2")


def test_a_machine_that_joins_another_cluster_drops_its_copy_of_the_first_ones_database(first, tmp_path):
    snapshot = first.join("a", "10.0.0.2")[0].path / "worker/snapshot"
    snapshot.parent.mkdir()
    snapshot.touch()
    first.join("a", "10.0.0.2")
    assert snapshot.exists()
    with first_machine_in(tmp_path / "other") as other:
        other.join("a", "10.0.0.2")
    assert not snapshot.exists()


def test_a_name_belongs_to_the_key_that_joined_with_it(first):
    first.join("a", "10.0.0.2")
    first.join("a", "10.0.0.5")
    for name in ("a", "first"):
        with pytest.raises(errors.NodeNameTaken):
            first.join(name, "10.0.0.3", folder="second")
    assert first.nodes()["a"].hosts == ("10.0.0.5",)


def test_a_member_renews_long_after_its_certificate_and_token_expired(first):
    node, config = first.join("a", "10.0.0.2")
    first.ahead_s = 10 * DAY_S
    joined_machine.renew(node, config, is_starting=True)
    assert parsed((node.path / "worker.pem").read_text()).not_valid_after_utc.timestamp() > time.time() + 10 * DAY_S
    assert first.audited()[-1].items() >= {"event": "certificate_renewed", "node": "a"}.items()


def test_renewal_needs_membership_and_the_members_key(first):
    (node, config), (other, _) = first.join("a", "10.0.0.2"), first.join("b", "10.0.0.3")
    with pytest.raises(errors.NotAMember):
        joined_machine.renew(other, config)
    with first.folder.registry() as registry:
        del registry.nodes["a"]
    with pytest.raises(errors.NotAMember):
        joined_machine.renew(node, config)
    assert first.audited()[-1].items() >= {"event": "renewal_refused", "reason": "NOT_A_MEMBER", "node": "a"}.items()


@pytest.mark.parametrize("command", ["nodes", "join-token"])
def test_the_tables_of_machines_and_tokens_are_whole_in_a_narrow_terminal(first, command):
    first.join("gpu-pool-h100-europe-west4-a-7f9c0001", "gpu-7f9c0001.europe-west4-a.compute.example.internal", "10.100.200.250")
    assert_command_whole(command, "list", "--dir", str(first.folder.path))


def test_a_removed_machine_needs_a_token_that_it_has_never_used(first):
    used, unused = [first.token(), first.token()], first.token()
    for token in used:
        _, config = first.join("a", "10.0.0.2", token=token)
    removal.remove_machine(first.folder, "a")
    for token in used:
        with pytest.raises(errors.JoinTokenRevoked):
            first.join("b", "10.0.0.2", token=token)

    _, again = first.join("a", "10.0.0.2", token=unused)
    revoked = RevokedCertificates(first.folder.path / "authority.revoked")
    for grant, is_revoked in ((config.grant, True), (again.grant, False)):
        not_before = x509.load_pem_x509_certificate(grant.certificate.encode()).not_valid_before_utc.timestamp()
        assert revoked.refuses(PeerCertificate(("worker/a",), not_before)) is is_revoked


def test_a_backup_that_is_unpacked_over_the_state_folder_brings_no_removed_machine_back(tmp_path):
    with first_machine_in(tmp_path / "cluster", has_sidecars=True) as first:
        token = first.token()
        node, config = first.join("sold", "10.0.0.2", token=token)
        first.join("kept", "10.0.0.3")
        backup = shutil.copytree(first.folder.path, tmp_path / "backup")
        removal.remove_machine(first.folder, "sold")
    shutil.copytree(backup, first.folder.path, dirs_exist_ok=True)

    with first_machine_in(first.folder.path, has_sidecars=True) as first:
        with pytest.raises(errors.NotAMember):
            joined_machine.renew(node, config.model_copy(update={"server_port": first.client.port}))
        with pytest.raises(errors.JoinTokenRevoked):
            first.join("sold", "10.0.0.2", token=token)
        assert (first.folder.path / "gossip.keys").read_text() != config.grant.sidecar.gossip_keys
        first.join("sold", "10.0.0.2")

    with first_machine_in(first.folder.path, has_sidecars=True) as first:
        assert first.nodes().keys() == {"kept", "sold"}


@pytest.mark.parametrize("is_sold_first", [False, True])
def test_a_rebuilt_first_machine_gets_its_revocations_back_from_a_member(tmp_path, is_sold_first):
    def renewed(node, config):
        return joined_machine.renew(node, config.model_copy(update={"server_port": first.client.port}))

    with first_machine_in(tmp_path / "cluster") as first:
        sold, (kept, config) = first.join("sold", "10.0.0.2"), first.join("kept", "10.0.0.3")
        backup = shutil.copytree(first.folder.path, tmp_path / "backup")
        removal.remove_machine(first.folder, "sold")
        revoke(first.folder.path, [CertificateSubject(Role.OPERATOR, "ada")])
        config = renewed(kept, config)

    with first_machine_in(backup) as first:
        certificate = (renewed(*sold) if is_sold_first else sold[1]).grant.certificate
        renewed(kept, config)
        with pytest.raises(errors.NotAMember):
            renewed(*sold)
    revoked = RevokedCertificates(backup / "authority.revoked")
    not_before = x509.load_pem_x509_certificate(certificate.encode()).not_valid_before_utc.timestamp()
    assert revoked.refuses(PeerCertificate(("worker/sold",), not_before))
    assert revoked.cutoff("operator/ada")


def test_a_rebuilt_first_machine_and_its_members_share_a_gossip_key_that_no_removed_machine_has(tmp_path):
    with first_machine_in(tmp_path / "cluster", has_sidecars=True) as first:
        kept, config = first.join("kept", "10.0.0.3")
        backup = shutil.copytree(first.folder.path, tmp_path / "backup")
        _, sold = first.join("sold", "10.0.0.2")
        removal.remove_machine(first.folder, "sold")
        config = joined_machine.renew(kept, config)
    with first_machine_in(backup, has_sidecars=True) as first:
        joined_machine.renew(kept, config.model_copy(update={"server_port": first.client.port}))
    assert (kept.path / "gossip.keys").read_text() == (backup / "gossip.keys").read_text() != sold.grant.sidecar.gossip_keys


@pytest.mark.parametrize("place", ["elsewhere", "cluster"])
def test_only_a_restored_state_folder_drops_its_join_tokens_and_names_its_machines(tmp_path, capsys, place):
    with first_machine_in(tmp_path / "cluster") as first:
        token = first.token()
    with first_machine_in(first.folder.path) as first:
        first.join("sold", "10.0.0.2", token=token)
    assert "sold" not in capsys.readouterr().err
    backup = shutil.copytree(first.folder.path, tmp_path / "backup")
    with first_machine_in(shutil.copytree(backup, tmp_path / place, dirs_exist_ok=True)) as first:
        assert "sold" in capsys.readouterr().err
        with pytest.raises(errors.JoinTokenRevoked):
            first.join("other", "10.0.0.3", token=token)
        first.join("other", "10.0.0.3")


def test_a_member_cannot_make_up_a_revocation(first):
    revoke(first.folder.path, [CertificateSubject(Role.OPERATOR, "ada")])
    node, config = first.join("a", "10.0.0.2")
    forged = config.grant.latest_revoked.model_copy(update={"revoked": {"operator/operator": 2**40}})
    joined_machine.renew(node, config.model_copy(update={"grant": config.grant.model_copy(update={"latest_revoked": forged})}))
    assert read_revocations(first.folder.path / "authority.revoked").keys() == {"operator/ada"}


def test_a_long_list_of_revocations_does_not_stop_renewals(first):
    revoke(first.folder.path, [CertificateSubject(Role.COORDINATOR, str(number).zfill(MAX_NAME)) for number in range(2000)])
    assert len(joined_machine.renew(*first.join("a", "10.0.0.2")).grant.revoked) == 2000


def test_a_renewal_may_move_only_to_the_address_that_it_comes_from(first):
    key = new_key()
    first.issuer.respond(messages.JOIN_PATH, first.request(csr=csr_of(key)), "10.0.0.2")
    signature = key.sign(messages.renewal_statement(first.folder.pin(), "a", ["10.0.0.7"]), ec.ECDSA(hashes.SHA256()))
    body = messages.RenewRequest(name="a", hosts=("10.0.0.7",), signature=signature.hex()).model_dump_json().encode()
    with pytest.raises(errors.AddressNotAllowed):
        first.issuer.respond(messages.RENEW_PATH, body, "10.0.0.2")
    assert names_in(first.issuer.respond(messages.RENEW_PATH, body, "10.0.0.7").certificate)[1:] == ["10.0.0.7"]


@pytest.mark.parametrize("when", ["is_starting", "has_moved"])
def test_an_address_that_comes_up_during_a_renewal_gets_the_certificate(first, monkeypatch, when):
    """Between two DHCP leases, only loopback is detected."""
    addresses, connect = ["10.0.0.2"], http.client.HTTPSConnection.connect
    monkeypatch.setattr(joined_machine, "reachable_host", lambda *_, **__: addresses[-1])
    node, config = first.join("a")

    def get_a_lease_and_connect(connection):
        addresses.append("10.0.0.2")
        connect(connection)

    addresses.append("127.0.0.1")
    monkeypatch.setattr(http.client.HTTPSConnection, "connect", get_a_lease_and_connect)
    assert joined_machine.renew(node, config, **{when: True}).hosts == ("10.0.0.2",)


@pytest.mark.parametrize(("own_host", "bound"), [("fd00:2::5", "::"), ("10.0.2.5", "0.0.0.0"), ("", "0.0.0.0")])
def test_a_worker_behind_nat_listens_in_the_family_of_its_own_address(first, own_host, bound):
    node, config = first.join("a", "10.0.0.2")
    [worker] = joined_machine.joined_machine_processes(node.path, config.model_copy(update={"hosts": (NO_ADDRESS,), "own_host": own_host}))
    assert worker.arguments[worker.arguments.index("--host") + 1] == bound


@pytest.mark.parametrize(("host", "is_current"), [(NO_ADDRESS, True), ("10.0.0.2", False)])
def test_a_machine_that_cannot_renew_after_a_move_is_ready_only_if_it_needs_no_address(first, host, is_current):
    node, config = first.join("a", "10.0.0.2")
    moved = config.model_copy(update={"advertise": (), "hosts": (host,), "own_host": "10.0.0.2"})
    assert joined_machine._Membership(node, moved).is_current(f"{host}:8001") is is_current


def test_a_sidecar_that_restarts_after_a_move_gets_the_present_gossip_keys(tmp_path, monkeypatch):
    started_with = []

    async def supervise(_specs, _logs, _renewing, _revocations, follow_address, _announcing):
        started_with.append(keys.read_text())
        if len(started_with) == 1:
            keys.write_text("keys that were retired while this machine slept")
            move()
            await follow_address()

    def move():
        with first.folder.registry() as registry:
            registry.nodes["a"].hosts = ("10.0.0.2", "10.0.0.3")  # over loopback, no request can come from the new address
        addresses.append("10.0.0.3")

    addresses = ["10.0.0.2"]
    monkeypatch.setattr(joined_machine, "reachable_host", lambda *_, **__: addresses[-1])
    monkeypatch.setattr(joined_machine, "is_lost", lambda host: host != addresses[-1])
    monkeypatch.setattr(joined_machine, "supervise", supervise)
    with first_machine_in(tmp_path / "cluster", has_sidecars=True) as first:
        node, config = first.join("a")
        keys = node.path / joined_machine.GOSSIP_KEYS_FILE
        asyncio.run(joined_machine.run_joined_machine(node, config))
    assert started_with == [config.grant.sidecar.gossip_keys] * 2


def test_a_detected_private_address_that_is_taken_is_left_out(first):
    first.issuer.respond(messages.JOIN_PATH, first.request(), "10.0.0.2")
    for name in "bc":
        grant = first.issuer.respond(messages.JOIN_PATH, first.request(name=name, is_detected=True), "10.0.9.9")
        assert names_in(grant.certificate)[1:] == list(grant.hosts) == [NO_ADDRESS]
    with pytest.raises(AddressNotAllowed):
        first.issuer.respond(messages.JOIN_PATH, first.request(name="d"), "10.0.9.9")


@pytest.mark.parametrize(("server", "hosts"), [("gpu-0.test", ("10.8.0.1", "gpu-0.test")), ("", ("10.8.0.1", "10.0.0.1", "gpu-0.test"))])
def test_a_new_host_keeps_those_that_joined_machines_use(first, server, hosts):
    first.issuer.respond(messages.JOIN_PATH, first.request(server="gpu-0.test"), "10.0.0.2")
    with first.folder.registry() as registry:
        registry.nodes["a"].server = server  # release 0.5.0 did not record it
    assert first_machine.merged_config(first.folder, INIT_DEFAULTS, {"hosts": ["10.8.0.1"]}).hosts == hosts


def test_the_advice_for_a_missing_host_keeps_the_others(first):
    with pytest.raises(AddressNotAllowed, match=r"--host 10\.0\.0\.1 --host gpu-0\.test --host 10\.8\.0\.1"):
        first.issuer.respond(messages.JOIN_PATH, first.request(server="10.8.0.1"), "10.0.0.2")


async def test_a_disconnected_grpc_channel_is_reopened_once_its_certificate_is_renewed(first):
    files, address = tls_files(first.folder.path, "operator"), str(first.client)
    cache = ChannelCache(lambda target: open_channel(target, tls=files), tls=files)
    async with cache.lease(address) as before, cache.lease(address) as unchanged:
        assert unchanged is before
    first.issuer.renew_own()
    async with cache.lease(address) as after:
        assert after is not before
        assert before.get_state() is grpc.ChannelConnectivity.SHUTDOWN
    await cache.close()


def test_nothing_is_issued_if_it_cannot_be_audited(first):
    token, log = first.token(), first.folder.path / "audit.jsonl"
    log.unlink()
    log.mkdir()
    with pytest.raises(errors.EnrolmentUnreachable):
        first.join("a", "10.0.0.2", token=token)
    assert not first.nodes()
    log.rmdir()
    first.join("a", "10.0.0.2", token=token)


def test_silent_clients_do_not_block_a_join(first):
    address = (first.client.host, first.client.port)
    with socket.create_connection(address), unverified().wrap_socket(socket.create_connection(address)) as halfway:
        halfway.sendall(b"POST /v1/join HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
        first.join("a", "10.0.0.2")


@pytest.mark.parametrize(
    "limits", [replace(LIMITS, timeout_s=0.05), replace(LIMITS, connections_per_source=2, timeout_s=10 * HANG_TIMEOUT_S)]
)
def test_a_connection_over_a_limit_is_closed(first, limits):
    with serving(first.issuer, tls_files(first.folder.path, "coordinator"), limits) as server, ExitStack() as stack:
        *_, last = (stack.enter_context(socket.create_connection((server.host, server.port), HANG_TIMEOUT_S)) for _ in range(3))
        with suppress(ConnectionResetError):
            assert last.recv(1) == b""


@pytest.mark.parametrize(
    ("method", "body", "status"), [("POST", b" " * 200_000, 413), ("POST", b"\xff", 400), ("GET", b"", 404)], ids=["large", "binary", "get"]
)
def test_other_http_requests_get_an_error_status(first, method, body, status):
    with closing(
        http.client.HTTPSConnection(first.client.host, first.client.port, timeout=HANG_TIMEOUT_S, context=unverified())
    ) as connection:
        connection.request(method, messages.JOIN_PATH, body)
        with connection.getresponse() as response:
            assert response.status == status


def test_a_second_init_keeps_the_credentials_and_settings(first):
    kept = {name: (first.folder.path / name).read_text() for name in ("authority.key", "tokens", "api.token", "gateway.key")}
    config = first_machine.merged_config(first.folder, INIT_DEFAULTS, {"gateway_port": 443})
    first_machine.set_up(first.folder, config)
    assert (config.hosts, config.gateway_port) == (("10.0.0.1", "gpu-0.test"), 443)
    assert kept == {name: (first.folder.path / name).read_text() for name in kept}


@pytest.mark.parametrize("given_by", ["flag", "variable"])
async def test_a_second_init_keeps_the_tenant_limits(roost, tmp_path, given_by):
    tenants, folder = tmp_path / "tenants.toml", StateFolder(tmp_path / "cluster")
    tenants.write_text("[others]\nat_once = 1\n")
    flags, env = (["--tenants", str(tenants)], {}) if given_by == "flag" else ([], {"ROOST_GATEWAY_TENANTS": str(tenants)})
    init = ("init", "--no-start", "--host", "gpu-0", "--dir", str(folder.path))
    assert [(await roost(*init, *flags, env=env)).code, (await roost(*init)).code] == [0, 0]
    specs = first_machine_processes(folder.path, first_machine.saved_config(folder))
    assert [spec.name for spec in specs if str(tenants) in spec.arguments] == ["coordinator", "gateway"]
    assert str(tenants) in (await roost("init", "--print-unit", *flags, env=env)).out
    tenants.write_text("")
    assert (await roost(*init)).code == 2


URL = "postgresql://roost:hunter2@db.test/roost"


def database_of(specs):
    return dict(specs[0].environment)["ROOST_COORDINATOR_DATABASE"]


@pytest.mark.parametrize("words", [["--no-start", "--host=gpu-0"], ["--print-unit"]], ids=["set-up", "unit"])
@pytest.mark.parametrize("given_by", ["flag", "variable"])
async def test_a_second_init_keeps_the_database_and_shows_its_password_to_nobody(roost, tmp_path, given_by, words):
    folder = StateFolder(tmp_path / "cluster")
    flags, env = (["--database", URL], {}) if given_by == "flag" else ([], {"ROOST_COORDINATOR_DATABASE": URL})
    given = await roost("init", f"--dir={folder.path}", *words, *flags, env=env)
    plain = await roost("init", f"--dir={folder.path}", "--no-start", "--host=gpu-0", env={"ROOST_COORDINATOR_DATABASE": ""})
    specs = first_machine_processes(folder.path, first_machine.saved_config(folder))
    assert (given.code, plain.code, database_of(specs), stored_database(folder.path)) == (0, 0, URL, (URL, folder.path))
    assert "hunter2" not in f"{given} {plain} {specs}"
    assert {file.stat().st_mode & 0o777 for file in folder.path.iterdir() if file.is_file() and "hunter2" in file.read_text()} == {0o600}


def test_a_machine_waits_for_the_drain_timeouts_that_its_services_have(first, monkeypatch):
    def drains(**given):
        config = first_machine.merged_config(first.folder, INIT_DEFAULTS, {"has_worker": True, **given})
        return {spec.name: spec.drain_s for spec in first_machine_processes(first.folder.path, config) if spec.drain_s is not None}

    assert drains() == dict.fromkeys(("gateway", "worker"), GatewaySettings().drain_timeout_s)
    monkeypatch.setenv("ROOST_GATEWAY_DRAIN_TIMEOUT_S", "7200")
    assert drains(worker_flags=WorkerFlags(words=("--drain-timeout", "600"))) == {"gateway": 7200, "worker": 600}
    assert "TimeoutStopSec=infinity" in systemd_unit("init", ["roost"], "/state", "roost").splitlines()


def test_a_unit_keeps_the_services_variables_and_survives_a_killed_model():
    unit = systemd_unit("join", ["roost"], "/state", "roost", (), {"ROOST_WORKER_MEMORY": "8 GB", "ROOST_JOIN_TOKEN": "secret"})
    assert [line for line in unit.splitlines() if line.startswith("Environment=")] == ['Environment="ROOST_WORKER_MEMORY=8 GB"']
    assert {"OOMPolicy=continue", "ExecStartPre=-+/usr/bin/nvidia-modprobe -c 0 -u"} <= set(unit.splitlines())


def test_the_printed_console_port_is_the_gateways_default():
    assert str(GatewaySettings.model_fields["metrics_port"].default) == first_machine.CONSOLE_PORT


def test_the_first_machine_cannot_take_an_address_of_a_joined_machine(first):
    first.join("a", "10.0.0.2")
    with pytest.raises(InvalidField):
        first_machine.set_up(first.folder, first_machine.merged_config(first.folder, INIT_DEFAULTS, {"hosts": ["10.0.0.2"]}))


def test_one_process_runs_from_a_state_folder(first):
    with first.folder.exclusive(), pytest.raises(InvalidField), first.folder.exclusive():
        pass


async def test_the_token_may_come_from_stdin_or_a_variable(first, roost, tmp_path):
    token, flags = first.token().text, ("--no-start", "--advertise", "10.0.0.2", "--memory", "1GB")
    by_stdin = await roost("join", str(first.client), "-", "--node-id=a", f"--dir={tmp_path}/a", *flags, stdin=f"{token}\n".encode())
    by_variable = await roost("join", str(first.client), "--node-id=b", f"--dir={tmp_path}/b", *flags, env={"ROOST_JOIN_TOKEN": token})
    assert (by_stdin.code, by_variable.code) == (0, 0), (by_stdin, by_variable)
    listed = await roost("nodes", "list", "--json", f"--dir={first.folder.path}")
    assert [node["name"] for node in json.loads(listed.out)["nodes"]] == ["a", "b"]
    assert json.loads((tmp_path / "a/node.json").read_text())["worker_flags"]["words"] == ["--memory", "1GB"]


@pytest.mark.parametrize(
    "line",
    [
        "join",
        "join ADDRESS",
        "join TOKEN",
        "join ADDRESS roost-join-cut",
        "join --memory 1GB ADDRESS TOKEN",
        "join ADDRESS TOKEN --memory lots",
        "join ADDRESS TOKEN --tls-key other.key",
        "join ADDRESS TOKEN --advertise 0.0.0.0",
        "init --no-start --host *.test",
        "init --no-start --host gpu-0 --memory 1GB",
        "init --no-start --host gpu-0 --certificate-lifetime 5",
        "join-token create",
    ],
)
@pytest.mark.slow
async def test_bad_usage_exits_with_2_and_never_repeats_the_secret(first, roost, tmp_path, line):
    token = first.token()
    done = await roost(*line.replace("ADDRESS", str(first.client)).replace("TOKEN", token.text).split(), f"--dir={tmp_path}/new")
    assert done.code == 2, done
    assert token.secret not in done.out + done.err
    assert not first.nodes()


@pytest.mark.parametrize(("subcommand", "folder"), [("init", "cluster"), ("join", "node")])
def test_the_shipped_units_are_the_ones_that_roost_prints(subcommand, folder):
    unit = systemd_unit(subcommand, ["/usr/local/bin/roost"], f"/var/lib/roost/.local/state/roost/{folder}", "roost")
    assert (ROOT / f"deploy/systemd/roost-{subcommand}.service").read_text() == unit


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
@pytest.mark.parametrize("subcommand", ["init", "join"])
async def test_systemd_accepts_the_printed_unit(roost, tmp_path, subcommand):
    unit = tmp_path / f"roost-{subcommand}.service"
    unit.write_text((await roost(subcommand, "--print-unit", "--dir", f"{tmp_path}/50% of $HOME")).out)
    assert sys.executable in unit.read_text()
    done = await asyncio.to_thread(
        subprocess.run, ["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=HANG_TIMEOUT_S
    )
    assert (done.returncode, unit.name in done.stderr) == (0, False), done.stderr


@pytest.mark.parametrize(("name", "host", "error"), [("worker-1", "10.0.0.2", NodeNameTaken), ("a", "Coordinator", AddressNotAllowed)])
def test_a_machine_cannot_join_as_a_service_of_the_compose_cluster(tmp_path, name, host, error):
    config = config_of({"ROOST_ADVERTISE_HOST": "10.0.0.1", "ROOST_JOIN_PORT": "9443", "ROOST_PORT": "9000"})
    with first_machine_in(tmp_path / "cluster", services=config.services) as first:
        with pytest.raises(error):
            first.join(name, host)
        first.join("b", "10.0.0.3")
        assert list(first.nodes()) == ["b"]


def test_a_former_address_is_dropped_once_no_machine_uses_it(first, monkeypatch):
    monkeypatch.setattr(own_hosts, "is_lost", lambda host: host == "10.0.0.1")
    saved = first_machine.merged_config(first.folder, INIT_DEFAULTS, {})
    moved = saved.model_copy(update={"hosts": ("10.0.0.20", "10.0.0.1"), "address_origin": own_hosts.DETECTED})
    with first.folder.registry() as registry:
        assert own_hosts.choose_hosts(moved, (), registry).hosts == ("10.0.0.20",)
