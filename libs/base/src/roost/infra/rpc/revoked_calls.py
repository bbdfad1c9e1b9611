"""End the calls of revoked certificates on grpcio's server, which cannot close a single connection."""

import asyncio
from collections.abc import Iterable

import grpc
lazy from cryptography import x509  # most processes never need the library's 10 MB

from roost.infra.auth.revocations import CHECK_S, PeerCertificate, RevokedCertificates, holders_in
from roost.infra.rpc.interceptors import Behaviour, Context, WrappingInterceptor


class RevokedCallInterceptor(WrappingInterceptor):
    """Rejects and cancels calls. The listener sets `revoked` before it takes the first call."""

    def __init__(self) -> None:
        super().__init__()
        self.revoked: RevokedCertificates | None = None

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        del method  # even health checks are refused, as on the native server
        revoked = self.revoked
        if revoked is None:
            return behaviour

        async def watched(request: object, context: Context) -> object:
            holders = holders_in(name.decode("utf-8", "replace") for name in context.peer_identities() or ())
            loop = asyncio.get_running_loop()
            scope = asyncio.timeout(None)
            timer: asyncio.TimerHandle

            def is_revoked() -> bool:
                is_listed = any(map(revoked.cutoff, holders))  # parsing the certificate costs more than most calls
                return is_listed and revoked.refuses(PeerCertificate(holders, _not_before(context.auth_context()["x509_pem_cert"])))

            def check() -> None:
                nonlocal timer
                if is_revoked():
                    scope.reschedule(loop.time())
                else:
                    timer = loop.call_later(CHECK_S, check)

            if not is_revoked():
                timer = loop.call_later(CHECK_S, check)
                try:
                    async with scope:
                        return await behaviour(request, context)
                except TimeoutError:
                    if not scope.expired():
                        raise
                finally:
                    timer.cancel()
            return await context.abort(grpc.StatusCode.UNAUTHENTICATED, "the caller's certificate is revoked")

        return watched


def _not_before(chain: Iterable[bytes]) -> float:
    return x509.load_pem_x509_certificate(next(iter(chain))).not_valid_before_utc.timestamp()
