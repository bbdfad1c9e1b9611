"""The gateway's settings: read once, in `__main__`, from flags and from the environment (`ROOST_GATEWAY_*`)."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from pydantic import Field, field_validator
from pydantic_settings import SettingsConfigDict

from roost.client.transport.targets import DEFAULT_TARGET, parse_deciders
from roost.cluster.sizes import MAX_SIZE_BYTES, parse_size
from roost.service.rpc.listeners import DEFAULT_FRONT, Front
from roost.service.settings import ServiceSettings
from roost.service.telemetry.exposition import MetricsEndpoint
from roost.service.tls import TlsFiles

SIBLINGS: Final = 10  # gateways of one machine, each with a port of its own for metrics


class GatewaySettings(ServiceSettings):
    """Frozen. The common fields (host, TLS, logging) are `ServiceSettings`'."""

    model_config = SettingsConfigDict(env_prefix="ROOST_GATEWAY_")

    http_port: int = Field(default=8080, ge=0, le=65535, description="port of the OpenAI HTTP API; 0 for any free one")
    port: int = Field(default=9080, ge=0, le=65535, description="gRPC port; 0 for any free one")
    front: Front = Field(
        DEFAULT_FRONT,
        description="what serves gRPC, and what calls workers: native is of our own and takes less of the processor, grpc its own",
    )
    metrics_port: int = Field(
        default=9180,
        ge=0,
        le=65535,
        description="port of /metrics; 0 for any free one; with share_ports the first free one from it on",
    )
    share_ports: bool = Field(
        default=False,
        description="several gateways of this machine listen on the same ports, and the system spreads connections among them",
    )
    cluster: str = Field(
        default=DEFAULT_TARGET,
        min_length=1,
        max_length=4096,
        description="HOST:PORT of coordinators or sidecars, with commas; the first that answers decides",
    )
    cluster_authority: Path | None = Field(
        default=None, description="PEM file of the authority of coordinators' and workers' certificates; turns TLS towards them on"
    )
    cluster_certificate: Path | None = Field(
        default=None,
        description="PEM file that this gateway shows to coordinators and workers that ask for one; without it, --tls-certificate",
    )
    cluster_key: Path | None = Field(default=None, description="PEM file with that certificate's key; without it, --tls-key")
    max_requests: int = Field(default=4096, ge=1, le=100_000, description="requests served at once; further ones are answered 429")
    max_body_bytes: int = Field(
        default=16 * 1024 * 1024, ge=1024, le=64 * 1024 * 1024, description="longest request body; prompts have a bound of 8 MiB"
    )
    request_memory: int = Field(
        default=256_000_000,
        ge=1_000_000,
        le=MAX_SIZE_BYTES,
        description='bytes that requests may take, as a number or like "256MB", each three times its length; further ones are answered 429',
    )
    origins: str = Field(
        default="",
        max_length=4096,
        description="web pages that may call the HTTP API from a browser beside those of this machine, as https://chat.example.org, "
        "with commas; * for all; requests from other pages get 403",
    )
    patience_s: float = Field(
        default=20.0,
        ge=0,
        le=3600,
        json_schema_extra={"flag": "--patience"},
        description="seconds a request is kept while no worker has room for it, before it is answered 429 or 503",
    )
    timeout_s: float = Field(
        default=3600.0,
        gt=0,
        le=86_400,
        json_schema_extra={"flag": "--timeout"},
        description="seconds a generation may take, waits included",
    )
    tenants: Path | None = Field(
        default=None,
        description="file of what each tenant may have; a token says whose requests it makes; read again when it changes; empty: no bounds",
    )
    log_requests: float = Field(
        default=1.0, ge=0, le=1, description="share of the requests that get a line in the log, without their text; 0 for none"
    )

    @field_validator("request_memory", mode="before")
    @classmethod
    def _parse_memory(cls, written: object) -> object:
        return parse_size(written, "request_memory") if isinstance(written, str) else written

    @field_validator("cluster")
    @classmethod
    def _check_cluster(cls, cluster: str) -> str:
        parse_deciders(cluster)  # raises InvalidField, which says what is wrong
        return cluster

    @property
    def metrics_door(self) -> MetricsEndpoint:
        """Whoever shares a port for metrics would tell now its own numbers, and now another's."""
        return super().metrics_door._replace(ports=SIBLINGS if self.share_ports and self.metrics_port else 1)

    @property
    def cluster_tls(self) -> TlsFiles | None:
        """None where the cluster speaks plain text."""
        if self.cluster_authority is None:
            return None
        shown = self.cluster_certificate or self.tls_certificate, self.cluster_key or self.tls_key
        return TlsFiles(*shown, authority=self.cluster_authority)
