"""Check a gRPC server's health."""

from dataclasses import dataclass
from typing import Final

import grpc
from grpc_health.v1 import health_pb2

from roost.infra.tls import TlsFiles, channel_credentials
from roost.infra.version import FIRST_VERSION, VERSION_KEY

SERVING = health_pb2.HealthCheckResponse.ServingStatus.Value("SERVING")
# The service names that report on a config file, and the kind of that file.
HEALTH_SERVICES: Final = {"roost.config.tokens": "tokens", "roost.config.tenants": "tenants", "roost.config.models": "models"}


@dataclass(frozen=True, slots=True)
class Health:
    """The result of a health check. `status` is a grpc.health.v1.ServingStatus name, or the gRPC code of the failed call."""

    is_serving: bool
    status: str
    version: str = ""  # of Roost; empty if the call failed


def check_health(target: str, *, service: str = "", tls: TlsFiles | None = None, deadline_s: float) -> Health:
    """Check `target` ("HOST:PORT"). An empty service name means the whole server. Raises CannotStart for a missing PEM file."""
    with _channel(target, tls) as channel:
        check = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        try:
            response, call = check.with_call(health_pb2.HealthCheckRequest(service=service), timeout=deadline_s)
        except grpc.RpcError as error:
            return Health(is_serving=False, status=error.code().name)
    version = next((str(value) for key, value in call.trailing_metadata() or () if key == VERSION_KEY), FIRST_VERSION)
    return Health(response.status == SERVING, health_pb2.HealthCheckResponse.ServingStatus.Name(response.status), version)


def _channel(target: str, tls: TlsFiles | None) -> grpc.Channel:
    options = (("grpc.enable_http_proxy", 0),)  # ignore proxy settings in the environment
    if tls is None:
        return grpc.insecure_channel(target, options=options)
    return grpc.secure_channel(target, channel_credentials(tls), options=options)
