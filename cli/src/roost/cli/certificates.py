"""Create a cluster's certificate authority (CA), and sign certificates that name a role such as worker or operator."""

import datetime as dt
import ipaddress
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import quote

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
lazy from filelock import lock_descriptor

from roost.cluster.errors import InvalidField
from roost.infra.auth.revocations import Cutoffs, cutoffs_text, merged, read_cutoffs, revocations_file
from roost.infra.auth.roles import Role
from roost.infra.files import PRIVATE_FOLDER, SHARED, make_folder, replace_file
from roost.infra.process.startup import CannotStart

AUTHORITY: Final = "authority"
AUTHORITY_DAYS: Final = 3650
SECRET_MODE: Final = 0o600
BACKDATE: Final = dt.timedelta(minutes=5)  # tolerates clock skew
MAX_NAME: Final = 64  # X.509 limit on the common name
_FILE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")


@dataclass(frozen=True, slots=True)
class CertificateSubject:
    """The subject of a certificate. `hosts` are the DNS names and IP addresses of a server; a client has none."""

    role: Role
    name: str
    hosts: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if len(self.name) > MAX_NAME or not _FILE_NAME.fullmatch(self.name) or self.name == AUTHORITY:
            raise InvalidField("name", f"must be up to {MAX_NAME} letters, digits, dots, dashes and underscores (got {self.name[:80]!r})")

    @property
    def file(self) -> str:
        """The certificate's file name, without a suffix."""
        # A worker and its sidecar have the same name, so the role tells their files apart.
        return self.name if self.name.startswith(self.role.value) else f"{self.role.value}-{self.name}"

    @property
    def identity(self) -> str:
        """The role and name, as in the certificate's URI."""
        return f"{self.role.value}/{quote(self.name, safe='')}"


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """A cluster's CA certificate, the private key that signs with it, and the file that lists what it has revoked."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey
    revocations: Path

    def issue(
        self, trust_domain: str, holder: CertificateSubject, public_key: ec.EllipticCurvePublicKey, lifetime: dt.timedelta, now: dt.datetime
    ) -> x509.Certificate:
        """Sign a certificate for `public_key` that expires `lifetime` after `now`. Raises InvalidField if a host is invalid."""
        # A certificate that is signed in the second of a revocation, or after the clock was set back, must not fall under it.
        cutoff = read_revocations(self.revocations).get(holder.identity, 0)
        now = max(now, dt.datetime.fromtimestamp(cutoff + 1, dt.UTC) + BACKDATE)
        identity = x509.UniformResourceIdentifier(f"spiffe://{trust_domain}/{holder.identity}")
        hosts = _subject_alt_names(holder.hosts)
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if holder.hosts else [])]
        # OpenSSL treats the common name as a host name if a certificate lists no DNS name. With a space, it matches no host.
        is_ambiguous = holder.hosts and not any(isinstance(each, x509.DNSName) for each in hosts)
        common_name = f"{holder.role.value} {holder.name}"[:MAX_NAME] if is_ambiguous else holder.name
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
        return (
            _builder(subject, self.certificate.subject, public_key, lifetime, now)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(x509.SubjectAlternativeName([identity, *hosts]), critical=False)
            .add_extension(self._key_identifier(), critical=False)
            .sign(self.key, hashes.SHA256())
        )

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the identifier by which verifiers find this CA. Other tools, such as Helm, derive it from the key in other ways."""
        try:
            stated = self.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(stated)


def make_authority(folder: Path, trust_domain: str) -> None:
    """Write authority.pem and authority.key to an owner-only folder. Raises InvalidField if a CA exists, or OSError."""
    if (folder / f"{AUTHORITY}.key").exists():
        raise InvalidField("folder", f"{folder} already has a CA; sign with `roost certs add`, or choose another folder")
    make_folder(folder, PRIVATE_FOLDER)
    key = new_key()
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{trust_domain} authority"[:MAX_NAME])])
    builder = (
        _builder(name, name, key.public_key(), dt.timedelta(days=AUTHORITY_DAYS), dt.datetime.now(dt.UTC))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
    )
    _write(folder, AUTHORITY, key, builder.sign(key, hashes.SHA256()))


def sign(folder: Path, trust_domain: str, holder: CertificateSubject, *, days: int) -> Path:
    """Sign a certificate with the folder's CA and return its .pem path. The .key is written beside it; old files are replaced.

    Raises InvalidField if there is no CA or a host is invalid, or OSError.
    """
    key = new_key()
    certificate = load_authority(folder).issue(trust_domain, holder, key.public_key(), dt.timedelta(days=days), dt.datetime.now(dt.UTC))
    return _write(folder, holder.file, key, certificate)


def load_authority(folder: Path) -> CertificateAuthority:
    """Read the CA that `make_authority` wrote to `folder`. Raises InvalidField if the CA is missing or invalid, or OSError."""
    try:
        certificate = x509.load_pem_x509_certificate((folder / f"{AUTHORITY}.pem").read_bytes())
        key = serialization.load_pem_private_key((folder / f"{AUTHORITY}.key").read_bytes(), password=None)
    except FileNotFoundError as error:
        raise InvalidField("folder", f"{folder} has no CA; create one with `roost certs init {folder}`") from error
    except ValueError as error:
        raise InvalidField("folder", f"the CA in {folder} cannot be read: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InvalidField("folder", f"the CA in {folder} was not created by `roost certs init`; sign with its own tool")
    return CertificateAuthority(certificate, key, revocations_file(folder / f"{AUTHORITY}.pem"))


def revoke(folder: Path, holders: Iterable[CertificateSubject]) -> Path:
    """Revoke every certificate that the folder's CA has signed for the holders, and return the list's file.

    Raises InvalidField if there is no CA or its list is damaged, or OSError.
    """
    with _revocations(folder) as cutoffs:
        not_before = int(time.time() - BACKDATE.total_seconds())  # of a certificate that is signed now
        for holder in holders:
            cutoffs[holder.identity] = max(not_before, cutoffs.get(holder.identity, 0) + 1)
    return load_authority(folder).revocations


def revoke_again(folder: Path, earlier: Cutoffs) -> None:
    """Add entries that the CA's list had before. Raises like `revoke`."""
    with _revocations(folder) as cutoffs:
        cutoffs.update(merged(cutoffs, earlier))


@contextmanager
def _revocations(folder: Path) -> Iterator[dict[str, int]]:
    """Lock the CA's list, and save the block's changes to it."""
    file = load_authority(folder).revocations
    with (folder / f"{AUTHORITY}.key").open("rb") as lock:
        lock_descriptor(lock.fileno())
        yield (cutoffs := read_revocations(file))
        replace_file(file, cutoffs_text(cutoffs), SHARED)


def read_revocations(file: Path) -> dict[str, int]:
    """Read a CA's list of revoked certificates. Raises InvalidField if it is damaged."""
    try:
        return dict(read_cutoffs(file))
    except CannotStart as error:
        raise InvalidField("folder", str(error)) from error


def has_role(path: Path, role: Role) -> bool:
    """Return whether the certificate in a PEM file names `role`, in any trust domain. This verifies nothing."""
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except OSError, ValueError, x509.ExtensionNotFound:
        return False
    identities = names.get_values_for_type(x509.UniformResourceIdentifier)
    return any(re.match(f"spiffe://[^/]+/{role.value}/", identity) for identity in identities)


def new_key() -> ec.EllipticCurvePrivateKey:
    """Generate a P-256 private key."""
    return ec.generate_private_key(ec.SECP256R1())


def load_or_create_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Read the private key in `path`, or create an owner-only key file there. Raises InvalidField for an invalid file, or OSError."""
    if not path.exists():
        replace_file(path, key_pem(new_key()), SECRET_MODE)
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except (ValueError, TypeError) as error:
        raise InvalidField("key", f"{path} is not an unencrypted PEM key; restore the file from a backup, or delete it") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InvalidField("key", f"{path} is not an elliptic-curve key; restore the file from a backup, or delete it")
    return key


def certificate_pem(certificate: x509.Certificate) -> str:
    """Encode a certificate as PEM text."""
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def utc_text(unix_s: float) -> str:
    """Format an expiry time as ISO 8601 in UTC, to the second."""
    return dt.datetime.fromtimestamp(unix_s, dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, lifetime: dt.timedelta, now: dt.datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATE)
        .not_valid_after(now + lifetime)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _subject_alt_names(hosts: Sequence[str]) -> list[x509.GeneralName]:
    found: list[x509.GeneralName] = []
    for host in hosts:
        try:
            found.append(x509.IPAddress(ipaddress.ip_address(host.strip("[]"))))
        except ValueError:
            try:
                found.append(x509.DNSName(host))
            except ValueError as error:
                raise InvalidField("host", f"{host!r} is neither an IP address nor a DNS name: {error}") from error
    return found


def _write(folder: Path, name: str, key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate) -> Path:
    """Write the key file, then the certificate file. A server that reloads in between sees a mismatch and keeps its old pair."""
    path = folder / f"{name}.pem"
    replace_file(path.with_suffix(".key"), key_pem(key), SECRET_MODE)
    replace_file(path, certificate_pem(certificate), SHARED)
    return path


def key_pem(key: ec.EllipticCurvePrivateKey) -> str:
    """Encode a private key as unencrypted PEM text."""
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode()
