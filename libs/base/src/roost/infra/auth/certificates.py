"""Read the host names in an X.509 certificate, compare them with a host, and create a self-signed certificate."""

import ipaddress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


@dataclass(frozen=True, slots=True)
class CertificateHosts:
    """The DNS names and IP addresses that a certificate covers, in lower case."""

    hosts: tuple[str, ...]

    def covers(self, host: str) -> bool:
        """Return whether a TLS client that dials `host` accepts this certificate's names."""
        try:
            return str(ipaddress.ip_address(host)) in self.hosts
        except ValueError:
            name = host.lower().rstrip(".")
            return name in self.hosts or ("." in name and f"*.{name.partition('.')[2]}" in self.hosts)

    def describe_hosts(self) -> str:
        return ", ".join(self.hosts) or "no host"


def read_certificate_hosts(pem: bytes) -> CertificateHosts:
    """Read the hosts of the first certificate in PEM data. Raises ValueError if there is none."""
    certificate = x509.load_pem_x509_certificate(pem)
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:  # clients then compare the host with the common name
        hosts = [str(name.value) for name in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    else:
        hosts = [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]
    return CertificateHosts(tuple(host.lower() for host in hosts))


def self_signed_pem(common_name: str) -> bytes:
    """Create a private key and a self-signed certificate for it, and return both as PEM."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), x509.random_serial_number(), now - timedelta(days=1), now + timedelta(days=3650)
    )
    private = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return private + builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
