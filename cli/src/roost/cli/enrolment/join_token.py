"""The join token, `roost-join-ID.SECRET.PIN`, with which a machine and a cluster authenticate each other, as in kubeadm."""

import hashlib
import re
import secrets
from dataclasses import dataclass, field
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes

from roost.cluster.errors import InvalidField

JOIN_PREFIX: Final = "roost-join-"
ID_PATTERN: Final = "[0-9a-f]{8}"
_TOKEN: Final = re.compile(rf"{JOIN_PREFIX}({ID_PATTERN})\.([0-9a-f]{{32}})\.([0-9a-f]{{64}})")


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A join token. `id` is public and names the token in logs, `secret` has 128 random bits, and `pin` identifies the cluster's CA."""

    id: str
    secret: str = field(repr=False)
    pin: str

    @property
    def text(self) -> str:
        """The token as the user passes it to `roost join`, including the secret."""
        return f"{JOIN_PREFIX}{self.id}.{self.secret}.{self.pin}"


def new_join_token(pin: str) -> JoinToken:
    """Generate a random join token. `pin` is the hash of the public key of the cluster's CA."""
    return JoinToken(secrets.token_hex(4), secrets.token_hex(16), pin)


def parse_join_token(text: str) -> JoinToken:
    """Parse a join token. Raises InvalidField, with a message that does not repeat the secret."""
    found = _TOKEN.fullmatch(text.strip())
    if found is None:
        raise InvalidField("token", f"must be {JOIN_PREFIX}ID.SECRET.PIN; copy the whole line that `roost join-token create` prints")
    return JoinToken(*found.groups())


def secret_hash(secret: str) -> str:
    """Hash a join token's secret for storage. The secret is random, so one round of a fast hash is enough."""
    return hashlib.sha256(secret.encode()).hexdigest()


def public_key_pem(key: CertificatePublicKeyTypes) -> str:
    """Encode a public key as PEM text."""
    return key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()


def pin_of(authority: x509.Certificate) -> str:
    """Return a CA's pin: the hexadecimal SHA-256 of its DER-encoded public key."""
    key = authority.public_key().public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key).hexdigest()
