"""The coordinator's settings, read once at startup from flags and `ROOST_COORDINATOR_*` environment variables.

`ROOST_COORDINATOR` itself is a client setting: the coordinators' addresses.
"""

from pathlib import Path

from pydantic import Field, ValidationInfo, field_validator
from pydantic_settings import SettingsConfigDict

from roost.cluster.errors import InvalidField
from roost.coordinator.lease.election import KEY
from roost.infra.codec.addresses import check_address
from roost.infra.tls import TlsFiles
from roost.scheduler_driver.settings import SchedulerSettings


class CoordinatorSettings(SchedulerSettings):
    """The coordinator's settings, in addition to those of every scheduler."""

    model_config = SettingsConfigDict(env_prefix="ROOST_COORDINATOR_")

    port: int = Field(default=9000, ge=0, le=65535, description="gRPC port; 0 for any free port")
    metrics_port: int = Field(default=9100, ge=0, le=65535, description="port of /metrics; 0 for any free port")
    etcd: str = Field(
        default="",
        max_length=4096,
        description="comma-separated HOST:PORT or unix:PATH of the etcd servers for leader election; empty for a single coordinator",
    )
    etcd_key: str = Field(
        default=KEY.decode(),
        min_length=1,
        max_length=512,
        description="etcd key for leader election; the same for all coordinators of a cluster, different for clusters that share an etcd",
    )
    etcd_authority: Path | None = Field(
        default=None,
        description="CA certificate (PEM) for verifying etcd; enables TLS to it, with this coordinator's certificate as client",
    )
    kubernetes_lease: str = Field(
        default="",
        pattern=r"^[a-z0-9]?(?:[a-z0-9.-]{0,251}[a-z0-9])?$",
        description="name of a Kubernetes Lease in this pod's namespace, for leader election instead of etcd",
    )
    dead_after_s: float = Field(
        default=10.0,
        ge=0.05,
        le=3600,
        json_schema_extra={"flag": "--dead-after"},
        description="seconds without a report before a worker is marked dead; the default is 10 missed reports",
    )
    max_workers: int = Field(default=20_000, ge=1, le=1_000_000, description="maximum known workers; further ones are rejected")
    tenants: Path | None = Field(
        default=None,
        description="file of per-tenant limits and fair-share weights, reloaded when it changes; the database's tenants apply too",
    )
    database: str = Field(
        default="",
        max_length=4096,
        repr=False,
        description="where models, keys and tenants that are added through the API are kept: the path of a SQLite file, or "
        "postgresql://USER:PASSWORD@HOST/NAME, which several coordinators need; empty to reject such writes",
    )
    keep_records_days: float = Field(
        default=30.0, gt=0, le=36_500, description="how long the database keeps each request, load and unload; daily totals stay"
    )
    keep_uploads_days: float = Field(
        default=7.0, gt=0, le=36_500, description="how long an uploaded model file is kept after its model's removal"
    )
    state_dir: Path | None = Field(
        default=None, description="folder for uploaded model files and the database's identity; default: that of the SQLite file"
    )

    @property
    def etcd_servers(self) -> tuple[str, ...]:
        """The etcd endpoints, or () if etcd is not used."""
        return tuple(filter(None, map(str.strip, self.etcd.split(","))))

    @property
    def is_alone(self) -> bool:
        """Whether this coordinator runs without leader election."""
        return not (self.etcd_servers or self.kubernetes_lease)

    @property
    def etcd_tls(self) -> TlsFiles | None:
        """TLS files for connecting to etcd, or None for plaintext."""
        return None if self.etcd_authority is None else TlsFiles(self.tls_certificate, self.tls_key, self.etcd_authority)

    @field_validator("etcd")
    @classmethod
    def _check_etcd(cls, etcd: str) -> str:
        for server in filter(None, map(str.strip, etcd.split(","))):
            try:
                if not server.startswith("unix:/"):
                    check_address(server)
            except InvalidField as error:
                raise ValueError(f"{server}: {error.problem}") from error
        return etcd

    @field_validator("kubernetes_lease")
    @classmethod
    def _check_lease(cls, lease: str, info: ValidationInfo) -> str:
        if lease and info.data.get("etcd"):
            raise ValueError("cannot be combined with --etcd; choose one backend for leader election")
        return lease
