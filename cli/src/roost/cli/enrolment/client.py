"""Call the enrolment server (the HTTPS port of `roost init`) to join a cluster or renew a certificate. All calls block."""

import errno
import http.client
import ssl
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from pydantic import ValidationError

from roost.cli.certificates import certificate_pem
from roost.cli.enrolment import messages
from roost.cli.enrolment.errors import EnrolmentUnreachable, WrongCluster, rejection_for
from roost.cli.enrolment.join_token import JoinToken, pin_of
from roost.cli.enrolment.messages import EnrolmentGrant, JsonRecord
from roost.infra.auth.callers import caller_from_certificate, certificate_names
from roost.infra.auth.roles import Role
from roost.infra.process.addresses import join

TIMEOUT_S: Final = 15.0  # for connecting, and for each read
_CLOCK_ERRORS: Final = (9, 10)  # OpenSSL's codes for a certificate that is not yet valid, or has expired


@dataclass(frozen=True, slots=True)
class EnrolmentClient:
    """A client of the enrolment server at `host` and `port`. Its methods raise EnrolmentRejected or EnrolmentUnreachable."""

    host: str
    port: int

    def __str__(self) -> str:
        return join(self.host, self.port)

    def fetch_authority(self, token: JoinToken) -> x509.Certificate:
        """Download the cluster's CA certificate, and verify it against the CA hash in the join token. The token's secret is not sent."""
        request = messages.AuthorityRequest(token_id=token.id, pin=token.pin)
        mismatch = f"the join token {token.id} belongs to another cluster than the one at {self}; its secret was not sent"
        try:
            response = self._post(messages.AUTHORITY_PATH, lambda: request, messages.AuthorityResponse, None)
            authority = x509.load_pem_x509_certificate(response.authority.encode())  # any further certificates are not trusted
            authority.verify_directly_issued_by(authority)
        except (WrongCluster, ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion) as error:
            raise WrongCluster(mismatch) from error
        if pin_of(authority) != token.pin:
            raise WrongCluster(mismatch)
        return authority

    def enrol(
        self,
        authority: x509.Certificate,
        token: JoinToken,
        key: ec.EllipticCurvePrivateKey,
        name: str,
        hosts: tuple[str, ...],
        *,
        is_detected: bool = False,
    ) -> EnrolmentGrant:
        """Join the cluster as `name`, and get TLS certificates for `hosts`. The private `key` only signs the request and is not sent."""
        csr = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
        request = messages.EnrolRequest(
            token_id=token.id,
            secret=token.secret,
            name=name,
            hosts=hosts,
            server=self.host,
            is_detected=is_detected,
            csr=csr.public_bytes(serialization.Encoding.PEM).decode(),
        )
        return self._post(messages.JOIN_PATH, lambda: request, EnrolmentGrant, authority)

    def renew(
        self,
        authority: x509.Certificate,
        key: ec.EllipticCurvePrivateKey,
        name: str,
        get_hosts: Callable[[], tuple[str, ...]],
        *,
        is_detected: bool = False,
        latest_revoked: messages.SignedRevocations | None = None,
    ) -> EnrolmentGrant:
        """Get new certificates for a machine that has joined with `key`, even if its current certificates have expired.

        `get_hosts` is called once the connection is open. An address detected earlier may not be the one that the request comes from,
        and the server would take that for NAT.
        """

        def request() -> messages.RenewRequest:
            hosts = get_hosts()
            signature = key.sign(messages.renewal_statement(pin_of(authority), name, hosts), ec.ECDSA(hashes.SHA256()))
            return messages.RenewRequest(
                name=name, hosts=hosts, signature=signature.hex(), server=self.host, is_detected=is_detected, latest_revoked=latest_revoked
            )

        return self._post(messages.RENEW_PATH, request, EnrolmentGrant, authority)

    def revocations_digest(self, authority: x509.Certificate) -> str:
        """Return the digest of the cluster's list of revoked certificates."""
        return self._post(messages.REVOCATIONS_PATH, JsonRecord, messages.RevocationsResponse, authority).digest

    def _post[Response: JsonRecord](
        self, path: str, request: Callable[[], JsonRecord], kind: type[Response], authority: x509.Certificate | None
    ) -> Response:
        try:
            status, body = self._exchange(path, request, authority)
            if status == HTTPStatus.OK:
                return kind.model_validate_json(body)
            rejection = messages.RejectionResponse.model_validate_json(body)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in _CLOCK_ERRORS:
                raise EnrolmentUnreachable(f"{self}: {error.verify_message}; compare the clocks of both machines") from error
            raise WrongCluster(f"the certificate of {self} is not from this cluster's CA ({error.verify_message})") from error
        except (ssl.SSLError, http.client.HTTPException, ValidationError) as error:
            raise EnrolmentUnreachable(f"{self} does not respond like `roost init`; use the address in the join line") from error
        except OSError as error:
            is_offline = error.errno == errno.ENETUNREACH
            fix = "check this machine's network" if is_offline else "check that `roost init` runs there and that the port is open"
            raise EnrolmentUnreachable(f"cannot reach {self} ({error.strerror or error}); {fix}") from error
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise EnrolmentUnreachable(f"{self} failed: {rejection.message}")
        raise rejection_for(rejection.reason, rejection.message)

    def _exchange(self, path: str, request: Callable[[], JsonRecord], authority: x509.Certificate | None) -> tuple[int, bytes]:
        """Connect, POST `request()`, and return the response's status and body. The server is verified if a CA (`authority`) is given."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # the role in the certificate identifies the server
        if authority is None:
            context.verify_mode = ssl.CERT_NONE
        else:
            context.load_verify_locations(cadata=certificate_pem(authority))
        with closing(http.client.HTTPSConnection(self.host, self.port, timeout=TIMEOUT_S, context=context)) as connection:
            connection.connect()
            if authority is not None:
                self._check_is_first_machine(cast("ssl.SSLSocket", connection.sock))
            connection.request("POST", path, request().model_dump_json().encode(), {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                return response.status, response.read(messages.MAX_RESPONSE_BYTES)

    def _check_is_first_machine(self, connection: ssl.SSLSocket) -> None:
        """Raise WrongCluster unless the server's TLS certificate has the coordinator role.

        Workers have certificates from the same CA. Without this check, a worker could pose as the server and steal join tokens.
        """
        server = caller_from_certificate(certificate_names(connection.getpeercert() or {}), messages.TRUST_DOMAIN)
        if server is None or server.role is not Role.COORDINATOR:
            raise WrongCluster(f"{self} is not the cluster's first machine: its certificate is for {server or 'no role'}")
