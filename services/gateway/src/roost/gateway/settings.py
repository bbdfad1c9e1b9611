"""The gateway's settings, from flags and `ROOST_GATEWAY_*` environment variables."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

from pydantic import Field, field_validator, model_validator
from pydantic_settings import SettingsConfigDict

from roost.cluster.errors import InvalidField
from roost.cluster.sizes import MAX_SIZE_BYTES
from roost.flow.config import BACKGROUND_WAIT_S
from roost.flow.schedulers import DEFAULT_TARGET, parse_schedulers
from roost.infra.auth.docker_host import published_on
from roost.infra.auth.guard import AccessConfig
from roost.infra.process.addresses import is_loopback_host
from roost.infra.process.memory_limit import machine_memory_bytes, physical_memory_bytes
from roost.infra.rpc.listeners import DEFAULT_FRONT, Front
from roost.infra.settings import ServiceSettings, parse_size_setting
from roost.infra.telemetry.exposition import MetricsEndpoint
from roost.infra.tls import TlsFiles
from roost.relay.routes import MAX_BODY_BYTES

MAX_GATEWAYS_PER_HOST: Final = 10  # gateways that can share one machine's ports, each with its own metrics port
# Two 10-minute responses: one whose headers were sent before the shutdown cannot ask its client to reconnect, so another may follow it.
DEFAULT_DRAIN_TIMEOUT_S: Final = 1200.0
# The default request memory is a share of the machine's or container's, within bounds.
REQUEST_MEMORY_SHARE: Final = 0.5
SHARED_MEMORY_SHARE: Final = 0.25  # of the whole machine, because workers there take 60%
MIN_REQUEST_MEMORY: Final = 256_000_000
MAX_REQUEST_MEMORY: Final = 2_500_000_000  # 1,000 requests of 100,000 tokens, in any API


class GatewaySettings(ServiceSettings):
    """The gateway's settings, in addition to the common ones (host, TLS, logging) in `ServiceSettings`."""

    model_config = SettingsConfigDict(env_prefix="ROOST_GATEWAY_")

    http_port: int = Field(default=8080, ge=0, le=65535, description="port of the OpenAI HTTP API; 0 for any free port")
    port: int = Field(default=9080, ge=0, le=65535, description="gRPC port; 0 for any free port")
    front: Front = Field(
        DEFAULT_FRONT,
        description="gRPC implementation for serving and for calling the cluster: native (Roost's own, uses less CPU) or grpc (grpcio)",
    )
    metrics_port: int = Field(
        default=9180,
        ge=0,
        le=65535,
        description="port of /metrics; 0 for any free port; with share_ports, the first free port starting at this one",
    )
    share_ports: bool = Field(
        default=False,
        description="let several gateways on this machine listen on the same ports; the kernel balances connections among them",
    )
    cluster: str = Field(
        default=DEFAULT_TARGET,
        min_length=1,
        max_length=4096,
        description="comma-separated HOST:PORT of coordinators or sidecars; the first that responds is kept. "
        "With roost://COORDINATORS/SIDECARS, a coordinator is used again once it is back",
    )
    cluster_authority: Path | None = Field(
        default=None, description="PEM file of the CA of coordinator and worker certificates; turns on TLS to the cluster"
    )
    cluster_certificate: Path | None = Field(
        default=None,
        description="PEM file with the client certificate for coordinators and workers; default: --tls-certificate",
    )
    cluster_key: Path | None = Field(default=None, description="PEM file with that certificate's key; default: --tls-key")
    cluster_token_file: Path | None = Field(
        default=None,
        description="file with the gateway's token (`roost token gateway NAME`) for a cluster that has --tokens; needs --cluster-authority",
    )
    max_requests: int = Field(default=12_000, ge=1, le=100_000, description="maximum concurrent requests; further requests get 429")
    max_body_bytes: int = Field(default=MAX_BODY_BYTES, ge=1024, le=MAX_BODY_BYTES, description="maximum request body size; more gets 413")
    forward_headers: str = Field(
        default="x-session-id",
        max_length=4096,
        description="comma-separated request headers to forward to model servers, beside those of the protocols; never credentials",
    )
    request_memory: int = Field(
        default=MIN_REQUEST_MEMORY,
        ge=1_000_000,
        le=MAX_SIZE_BYTES,
        description='memory for all requests, in bytes or like "256MB"; each counts 3 times its size; further requests get 429; '
        "unless set, it is raised to a quarter of the machine's memory and at most half of a container's, up to 2.5GB",
    )
    origins: str = Field(
        default="",
        max_length=4096,
        description="comma-separated CORS origins allowed in addition to this machine's, such as https://chat.example.org; "
        "* for all; other origins get 403",
    )
    patience_s: float = Field(
        default=20.0,
        ge=0,
        le=3600,
        json_schema_extra={"flag": "--patience"},
        description="seconds a request is retried while queues are full (then 429) or no worker or scheduler is available (then 503)",
    )
    timeout_s: float = Field(
        default=3600.0,
        gt=0,
        le=86_400,
        json_schema_extra={"flag": "--timeout"},
        description="seconds a generation may take, including queueing",
    )
    background_wait_s: float = Field(
        default=BACKGROUND_WAIT_S,
        gt=0,
        le=86_400,
        json_schema_extra={"flag": "--background-wait"},
        description="seconds that a background request may wait for spare capacity before it gets 429; --timeout comes on top",
    )
    drain_timeout_s: float = Field(
        default=DEFAULT_DRAIN_TIMEOUT_S,
        ge=0,
        le=86_400,
        json_schema_extra={"flag": "--drain-timeout"},
        description="seconds that requests may take to finish after SIGTERM; the gateway exits as soon as they have",
    )
    tenants: Path | None = Field(
        default=None,
        description="file of per-tenant limits, reloaded on change; a caller's token determines its tenant; default: no limits",
    )
    allow_pull: bool = Field(
        default=False,
        description="let callers without a key add and remove hub models with /api/pull and /api/delete, also through a proxy",
    )
    require_keys: bool | None = Field(
        default=None,
        description="reject callers without an API key (`roost api-keys`); default: on if other machines can reach --host, unless "
        "--tokens or --tls-authority already identifies callers",
    )
    owner_only: bool = Field(
        default=False,
        description="without keys, certificates or tokens, show the console only to the user who runs this process",
    )
    state_dir: Path | None = Field(
        default=None,
        description="folder for the keys, routes and unsent records that outlast an outage; default: one under ~/.local/state/roost",
    )
    log_requests: float = Field(default=1.0, ge=0, le=1, description="fraction of requests to log (never their text); 0 for none")

    @field_validator("request_memory", mode="before")
    @classmethod
    def _parse_memory(cls, written: object) -> object:
        return parse_size_setting(written, "request_memory") if isinstance(written, str) else written

    @field_validator("cluster")
    @classmethod
    def _check_cluster(cls, cluster: str) -> str:
        parse_schedulers(cluster)  # raises InvalidField
        return cluster

    @model_validator(mode="after")
    def _require_tls_for_the_cluster_token(self) -> Self:
        if self.cluster_token_file is not None and self.cluster_authority is None:
            raise InvalidField("cluster_token_file", "would be sent in plain text: also set cluster_authority")
        return self

    @property
    def request_memory_bytes(self) -> int:
        """The memory for all requests: `request_memory`, or its default on this machine."""
        if "request_memory" in self.model_fields_set:
            return self.request_memory
        share = int(min(REQUEST_MEMORY_SHARE * machine_memory_bytes(), SHARED_MEMORY_SHARE * physical_memory_bytes()))
        return min(max(share, MIN_REQUEST_MEMORY), MAX_REQUEST_MEMORY)

    @property
    def requires_keys(self) -> bool:
        """Whether callers need an API key: `require_keys`, or its default for this address."""
        if self.require_keys is not None:
            return self.require_keys
        is_exposed = not is_loopback_host(published_on(os.environ) or self.host)
        return is_exposed and not self.has_credentials

    @property
    def access(self) -> AccessConfig:
        """The authentication and authorization settings, without the API keys themselves."""
        return replace(super().access, requires_keys=self.requires_keys, trusted_network=None)  # a gateway is the way in

    @property
    def metrics_endpoint(self) -> MetricsEndpoint:
        """Where to serve metrics. With `share_ports`, each gateway process needs its own port so that scrapes do not alternate."""
        return super().metrics_endpoint._replace(ports=MAX_GATEWAYS_PER_HOST if self.share_ports and self.metrics_port else 1)

    @property
    def cluster_tls(self) -> TlsFiles | None:
        """The TLS files for calling the cluster, or None for plaintext."""
        if self.cluster_authority is None:
            return None
        identity = self.cluster_certificate or self.tls_certificate, self.cluster_key or self.tls_key
        return TlsFiles(*identity, authority=self.cluster_authority, token=self.cluster_token_file)
