"""Report through gRPC health checks whether a server's tokens, tenants or models file is invalid.

Health checks need no credentials, so `roost doctor` sees a broken tokens file even when the file has locked every token out.
"""

from collections.abc import AsyncGenerator, AsyncIterable, Collection
from contextlib import aclosing
from typing import Final, cast

from grpc_health.v1 import health_pb2

from roost.infra.config_reload import broken_files
from roost.infra.health_call import HEALTH_SERVICES
from roost.infra.rpc.interceptors import Behaviour, Context

HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"


class _ConfigCheck(Exception):
    """Diverts a gRPC health check from the standard servicer when the check asks whether a config file is valid."""

    def __init__(self, kind: str) -> None:
        super().__init__(kind)
        self.kind = kind


def with_config_health(check: Behaviour, kinds: Collection[str]) -> Behaviour:
    """Extend gRPC Health/Check with one service name per config file in `kinds`. It reports NOT_SERVING while that file is broken."""

    def intercept(request: object) -> object:
        kind = HEALTH_SERVICES.get(cast("health_pb2.HealthCheckRequest", request).service, "")
        if kind in kinds:
            raise _ConfigCheck(kind)
        return request

    async def intercept_stream(requests: AsyncIterable[object]) -> AsyncGenerator[object]:
        async with aclosing(cast("AsyncGenerator[object]", aiter(requests))) as incoming:
            async for request in incoming:
                yield intercept(request)

    async def checked(request: object, context: Context) -> object:
        try:
            # Behind grpcio, `roost.infra.rpc.receive_limit` receives unary requests as streams, and reads them inside `check`.
            return await check(intercept_stream(request) if isinstance(request, AsyncIterable) else intercept(request), context)
        except _ConfigCheck as config_check:
            return health_pb2.HealthCheckResponse(status="NOT_SERVING" if broken_files().get(config_check.kind) else "SERVING")

    return checked
