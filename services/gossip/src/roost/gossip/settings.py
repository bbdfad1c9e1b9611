"""The sidecar's settings, read at startup from flags and `ROOST_GOSSIP_*` environment variables."""

import re
import socket
from dataclasses import replace
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, field_validator, model_validator
from pydantic_settings import SettingsConfigDict

from roost.cluster.errors import InvalidField
from roost.cluster.names import MAX_WORKER_NAME, check_worker_name
from roost.gossip.protocol.config import LAN, SERVING, Address, SwimParameters
from roost.gossip.sockets import parse_address
from roost.infra.codec.addresses import check_address
from roost.infra.process.addresses import is_loopback_host, is_wildcard_address
from roost.infra.tls import TlsFiles
from roost.scheduler_driver.settings import SchedulerSettings

GOSSIP_PORT = 7946
MAX_SEEDS = 64


class GossipSettings(SchedulerSettings):
    """The gossip sidecar's settings, in addition to those of every scheduler."""

    model_config = SettingsConfigDict(env_prefix="ROOST_GOSSIP_")

    node_id: str = Field(
        "", max_length=MAX_WORKER_NAME, description="member name, which must equal its worker's node_id; empty for the hostname"
    )
    port: int = Field(GOSSIP_PORT, ge=0, le=65535, description="UDP and TCP gossip port; 0 picks a free port")
    grpc_port: int = Field(7846, ge=0, le=65535, description="gRPC port for clients and the worker; 0 picks a free port")
    metrics_port: int = Field(9201, ge=0, le=65535, description="port of /metrics; 0 picks a free port")
    advertise: str = Field(
        "",
        max_length=261,
        description="HOST or HOST:PORT at which other sidecars reach this one; if empty, the listen address, or for a wildcard address "
        "the interface that routes to a seed",
    )
    grpc_advertise: str = Field(
        "", max_length=261, description="HOST or HOST:PORT at which clients reach the gRPC port; empty for the host of --advertise"
    )
    grpc_peer_address: str = Field(
        "",
        max_length=261,
        description="HOST:PORT at which coordinators and other sidecars reach the gRPC port, if clients use another address (for example "
        "from outside a container network); empty for the client address",
    )
    seeds: str = Field(
        "",
        max_length=16_384,
        description="comma-separated HOST:PORT of other sidecars, resolved at each attempt; empty to start a new cluster",
    )
    cluster: str = Field("roost", min_length=1, max_length=64, description="cluster name; packets from other clusters are dropped")
    key_file: Path | None = Field(
        None,
        description="file with the cluster's encryption keys, one per line; default on a loopback address: a file under "
        "~/.local/state/roost that this user's sidecars share; with --insecure, no encryption",
    )
    profile: Literal["lan", "serving"] = Field("lan", description="failure detection speed: lan probes every 1 s, serving every 0.5 s")
    dead_after_s: float = Field(
        4.0,
        ge=0.05,
        le=3600,
        json_schema_extra={"flag": "--dead-after"},
        description="seconds until a disconnected or silent worker is declared dead; it gets no new requests meanwhile",
    )
    peer_tls_authority: Path | None = Field(
        None,
        description="PEM file of the CA that signed the other sidecars' certificates, used to forward commands over TLS; if empty, "
        "--tls-authority, or else the system's CAs",
    )

    @field_validator("node_id")
    @classmethod
    def _check_node_id(cls, node_id: str) -> str:
        return check_worker_name(node_id) if node_id else node_id

    @field_validator("seeds")
    @classmethod
    def _check_seeds(cls, seeds: str) -> str:
        if len(parse_seeds(seeds)) > MAX_SEEDS:
            raise ValueError(f"must list at most {MAX_SEEDS} sidecars; a few are enough")
        return seeds

    @field_validator("advertise", "grpc_advertise")
    @classmethod
    def _check_advertise(cls, advertise: str) -> str:
        if advertise and is_wildcard_address(parse_address(advertise, GOSSIP_PORT)[0]):
            raise ValueError("must not be a wildcard address; use an address that other hosts can connect to")
        return advertise

    @field_validator("grpc_peer_address")
    @classmethod
    def _check_peer_address(cls, address: str) -> str:
        check_address(address, "grpc_peer_address")
        return address

    @model_validator(mode="after")
    def _require_keys_unless_local(self) -> Self:
        if self.needs_own_key and not is_loopback_host(self.host):
            problem = (
                f"is required to listen on {self.host}: without keys, any host that reaches the gossip port can join; create one key file "
                "for all sidecars with `roost keys generate > FILE`, or pass --insecure if the network is trusted"
            )
            raise InvalidField("key_file", problem)
        return self

    @property
    def needs_own_key(self) -> bool:
        """Whether nothing that the user has set keeps others out of gossip, or lets them in."""
        return self.key_file is None and not self.insecure and self.access.trusted_network is None

    @property
    def name(self) -> str:
        """The member name: `node_id`, or else the sanitized hostname."""
        return self.node_id or re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:MAX_WORKER_NAME] or "sidecar"

    @property
    def peer_tls(self) -> TlsFiles | None:
        """The TLS files for calling other sidecars, or None if this sidecar does not use TLS."""
        if self.tls is None:
            return None
        return replace(self.tls, authority=self.peer_tls_authority or self.tls_authority)

    @property
    def seed_addresses(self) -> tuple[Address, ...]:
        return parse_seeds(self.seeds)

    @property
    def swim(self) -> SwimParameters:
        return SERVING if self.profile == "serving" else LAN


def parse_seeds(text: str) -> tuple[Address, ...]:
    """Parse HOST:PORT seeds separated by commas or spaces. The port defaults to 7946. Raises ValueError."""
    return tuple(parse_address(seed, GOSSIP_PORT) for seed in text.replace(",", " ").split())
