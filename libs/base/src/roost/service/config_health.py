"""Report broken tokens and tenants files as gRPC health services.

Health checks need no credentials, so `roost doctor` sees a broken tokens file even when the file has locked every token out.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from grpc_health.v1 import health_pb2

from roost.service.interceptors import Behaviour, Context
from roost.service.reread import broken_files

HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
HEALTH_SERVICES: Final = {"roost.config.tokens": "tokens", "roost.config.tenants": "tenants"}  # service name -> kind of file


def with_config_health(check: Behaviour, kinds: Collection[str]) -> Behaviour:
    """Extend Health/Check with a service for each of the server's `kinds` of file: NOT_SERVING while that file is broken."""

    async def checked(request: object, context: Context) -> object:
        kind = HEALTH_SERVICES.get(request.service, "") if isinstance(request, health_pb2.HealthCheckRequest) else ""
        if kind not in kinds:
            return await check(request, context)
        return health_pb2.HealthCheckResponse(status="NOT_SERVING" if broken_files().get(kind) else "SERVING")

    return checked
