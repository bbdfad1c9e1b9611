"""The JSON messages between `roost join` and the enrolment server (the HTTPS port of `roost init`). Every request is a POST.

1. AUTHORITY_PATH returns the CA certificate over unverified TLS. The request holds no secret, and the client checks the CA's pin.
2. JOIN_PATH exchanges a join token and a certificate signing request (CSR) for certificates, over TLS verified with that CA.
3. RENEW_PATH returns new certificates to a joined machine that signs the request with its key, even if its certificate has expired.
4. REVOCATIONS_PATH returns a digest of the list of revoked certificates. Machines poll it, and get a changed list by renewing.
   A renewal also hands back the latest entries with the CA's signature, because a first machine that was restored lacks them.
"""

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Annotated, Final

from pydantic import BaseModel, ConfigDict, Field

from roost.cli.certificates import MAX_NAME
from roost.cli.enrolment.hosts import MAX_HOST_CHARS, MAX_HOSTS
from roost.cli.enrolment.join_token import ID_PATTERN

AUTHORITY_PATH: Final = "/v1/authority"
JOIN_PATH: Final = "/v1/join"
RENEW_PATH: Final = "/v1/renew"
REVOCATIONS_PATH: Final = "/v1/revocations"
MAX_BODY_BYTES: Final = 64 * 1024  # of a request
MAX_RESPONSE_BYTES: Final = 16 << 20  # the revocations of 100,000 machines
MAX_SIGNED_REVOCATIONS: Final = 500  # they must fit into a request
TRUST_DOMAIN: Final = "roost"  # the services' default --trust-domain

TokenId = Annotated[str, Field(pattern=f"^{ID_PATTERN}$")]
NodeName = Annotated[str, Field(max_length=MAX_NAME)]
HostText = Annotated[str, Field(max_length=MAX_HOST_CHARS + 1)]
HostList = Annotated[tuple[HostText, ...], Field(max_length=MAX_HOSTS)]


class JsonRecord(BaseModel):
    """An immutable value that is sent or stored as JSON. Unknown keys are ignored, so that versions of Roost can be mixed."""

    model_config = ConfigDict(frozen=True, hide_input_in_errors=True)


class AuthorityRequest(JsonRecord):
    """The request with which a joining machine downloads the cluster's CA certificate.

    It holds only the public parts of the join token: the token's ID, and the hash of the expected CA (`pin`).
    """

    token_id: TokenId
    pin: Annotated[str, Field(pattern="^[0-9a-f]{64}$")]


class AuthorityResponse(JsonRecord):
    """The cluster's CA certificate, in PEM."""

    authority: str


class EnrolRequest(JsonRecord):
    """A machine's request to join the cluster as `name`, with certificates for `hosts`. `server` is the host that the machine dialled.

    If `is_detected`, the user has not stated the hosts, and the machine would rather have no address than be refused.
    """

    token_id: TokenId
    secret: Annotated[str, Field(pattern="^[0-9a-f]{32}$", repr=False)]
    name: NodeName
    hosts: HostList
    server: HostText
    csr: str
    is_detected: bool = False


class SignedRevocations(JsonRecord):
    """The latest entries of the list of revoked certificates, and the CA's hexadecimal signature of their `revocations_statement`."""

    revoked: dict[str, int]
    signature: str


class RenewRequest(JsonRecord):
    """A machine's request to renew its certificates, authenticated by a hexadecimal ECDSA `signature` made with the machine's key.

    `server` and `is_detected` are as in `EnrolRequest`. Older machines leave them out.
    """

    name: NodeName
    hosts: HostList
    signature: str
    server: HostText = ""
    is_detected: bool = False
    latest_revoked: SignedRevocations | None = None  # from its last grant


class SidecarGrant(JsonRecord):
    """The certificate, keys and addresses that a joining machine receives so that it can take part in the cluster's gossip.

    The port numbers are the same on every machine.
    """

    certificate: str
    gossip_keys: Annotated[str, Field(repr=False)]
    gossip_port: int
    grpc_port: int
    seeds: tuple[str, ...]


class EnrolmentGrant(JsonRecord):
    """The response to a join or a renewal: the worker's certificate in PEM, and how to reach the cluster."""

    certificate: str
    coordinator_port: int
    sidecar: SidecarGrant | None = None
    hosts: HostList = ()  # in the certificate; empty from an older cluster, which grants those requested
    revoked: dict[str, int] = Field(default_factory=dict)  # as in `roost.infra.auth.revocations`
    latest_revoked: SignedRevocations | None = None


class RevocationsResponse(JsonRecord):
    """The digest of the cluster's list of revoked certificates. Only members get the list itself."""

    digest: str


class RejectionResponse(JsonRecord):
    """The body of an HTTP 4xx response: the reason code of an `EnrolmentRejected` error, and its message."""

    reason: str
    message: str


def digest_of(revoked: Mapping[str, int]) -> str:
    """Return the digest of a list of revoked certificates."""
    return hashlib.sha256(json.dumps(revoked, sort_keys=True).encode()).hexdigest()


def revocations_statement(revoked: Mapping[str, int]) -> bytes:
    """Build the bytes that the CA signs for some of its revocations."""
    return json.dumps(["roost revocations", revoked], sort_keys=True).encode()


def renewal_statement(pin: str, name: str, hosts: Sequence[str]) -> bytes:
    """Build the bytes that a machine signs to renew its certificate. Including the CA's hash (`pin`) prevents replay in other clusters."""
    return json.dumps(["roost renewal", pin, name, list(hosts)]).encode()
