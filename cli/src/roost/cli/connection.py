"""Connection options (addresses, TLS, token) shared by all subcommands that call a cluster."""

import functools
import inspect
from collections.abc import Callable
from dataclasses import dataclass

import grpc

from roost.cli.options import DEFAULT_TARGETS, Coordinators, TlsAuthority, TlsCertificate, TlsKey, TokenFile
from roost.client.client import RoostClient
from roost.client.gossip import GossipClient
from roost.cluster.errors import InvalidField
from roost.flow.schedulers import DEFAULT_SIDECAR
from roost.infra.auth.roles import Role
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.tls import TlsFiles, channel_credentials
lazy from roost.cli.certificates import has_role  # it would slow every command's start
lazy from roost.gateway.text_client import TextClient

RECONNECT_S = 1.0  # retry interval of --watch after a lost connection
GATEWAY_SHELL = "gateway-shell"  # the audit log's name for whoever runs commands with a gateway's certificate


@dataclass(frozen=True, slots=True)
class Connection:
    """Cluster addresses and TLS files. `tls` is None for plaintext."""

    targets: list[str]
    tls: TlsFiles | None

    def client(self, *, timeout_s: float = 10.0, long_timeout_s: float = 600.0) -> RoostClient:
        """Create a scheduler client. Raises InvalidField for an invalid address or TLS file."""
        tls = self._validated_tls()
        operator = GATEWAY_SHELL if _has_gateway_certificate(tls) else ""
        return RoostClient(self.targets, timeout_s=timeout_s, long_timeout_s=long_timeout_s, tls=tls, on_behalf_of=operator)

    def text_client(self, *, timeout_s: float = 10.0) -> TextClient:
        """Create a client that also runs prompts on workers. Raises as `client` does."""
        tls = self._validated_tls()
        operator = GATEWAY_SHELL if _has_gateway_certificate(tls) else ""
        return TextClient(self.targets, timeout_s=timeout_s, long_timeout_s=600.0, tls=tls, on_behalf_of=operator)

    def channel(self, address: str) -> grpc.aio.Channel:
        """Open a gRPC channel to `address` (HOST:PORT) with these TLS files. Raises InvalidField for an invalid TLS file."""
        return open_channel(address, tls=self._validated_tls())

    def sidecars(self, *, timeout_s: float = 10.0) -> GossipClient:
        """Create a client for the gossip membership API. Without --coordinator, the client calls the gossip sidecar on this machine."""
        targets = DEFAULT_SIDECAR if self.targets == DEFAULT_TARGETS else self.targets
        return GossipClient(targets, timeout_s=timeout_s, tls=self._validated_tls())

    def _validated_tls(self) -> TlsFiles | None:
        if self.tls is not None:
            if (self.tls.certificate is None) != (self.tls.key is None):
                raise InvalidField("tls", "--tls-certificate and --tls-key must be given together")
            try:
                channel_credentials(self.tls)
            except CannotStart as error:
                raise InvalidField("tls", str(error)) from error
        return self.tls


def _has_gateway_certificate(tls: TlsFiles | None) -> bool:
    """Return whether the command runs as a gateway, as under `docker compose exec gateway`. That role must name an operator."""
    if tls is None or tls.certificate is None:
        return False
    return has_role(tls.certificate, Role.GATEWAY)


def connection_of(
    *,
    coordinator: Coordinators = DEFAULT_TARGETS,
    tls_authority: TlsAuthority = None,
    tls_certificate: TlsCertificate = None,
    tls_key: TlsKey = None,
    token_file: TokenFile = None,
) -> Connection:
    """Collect the cluster's addresses and credentials. Typer turns these parameters into command-line options."""
    files = TlsFiles(certificate=tls_certificate, key=tls_key, authority=tls_authority, token=token_file)
    return Connection(coordinator, None if files == TlsFiles() else files)


def calls_cluster(subcommand: Callable[..., None]) -> Callable[..., None]:
    """Decorate a CLI subcommand to give it the shared options for connecting to a cluster, such as addresses and TLS files.

    The subcommand receives their values as one `connection` argument.
    """
    make: Callable[..., Connection] = connection_of
    own = inspect.signature(subcommand, eval_str=True)
    shared = inspect.signature(make, eval_str=True).parameters
    parameters = [*(parameter for parameter in own.parameters.values() if parameter.name != "connection"), *shared.values()]

    @functools.wraps(subcommand)
    def wrapper(**options: object) -> None:
        connection = make(**{name: options.pop(name) for name in shared})
        subcommand(**options, connection=connection)

    wrapper.__dict__["__signature__"] = own.replace(parameters=parameters)
    wrapper.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return wrapper
