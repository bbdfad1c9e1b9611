"""The worker's settings, read once at startup from flags and `ROOST_WORKER_*` environment variables."""

import os
import re
import socket
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field, ModelWrapValidatorHandler, PrivateAttr, ValidationInfo, field_validator, model_validator
from pydantic_settings import NoDecode, SettingsConfigDict

from roost.cluster.errors import InvalidField
from roost.cluster.names import MAX_WORKER_NAME, check_worker_name
from roost.cluster.sizes import MAX_SIZE_BYTES, format_size
from roost.infra.codec.addresses import check_address
from roost.infra.process.addresses import join, plain_host, reachable_host
from roost.infra.process.memory_limit import container_memory_bytes, model_memory_bytes
from roost.infra.settings import ServiceSettings, parse_size_setting
from roost.infra.tls import TlsFiles
from roost.worker.core.cache.model_cache import PROTECT_S
from roost.worker.core.concurrency import CPU_SLOTS, MAX_SLOTS
from roost.worker.engines.command.vllm.cache_server import MIN_LMCACHE_BYTES
from roost.worker.engines.openai.declaration import is_base_url
from roost.worker.model_files.fetch_job import STALL_S
from roost.worker.model_files.store.packages import BUILT_IN_PACKAGE, AllowedPackages
from roost.worker.shared_budget import SharedBudget, parse_shared_budget

FINISH_TIMEOUT_S = 1200.0  # as long as a gateway waits for its requests
MODELS_VARIABLE = "ROOST_WORKER_MODELS"


class WorkerSettings(ServiceSettings):
    """Immutable worker settings. Host, TLS and logging fields come from `ServiceSettings`."""

    model_config = SettingsConfigDict(env_prefix="ROOST_WORKER_")

    node_id: str = Field("", max_length=MAX_WORKER_NAME, description="worker name, unique in the cluster; empty for HOSTNAME-PID")
    port: int = Field(8001, ge=0, le=65535, description="gRPC port; 0 for any free port")
    metrics_port: int = Field(9101, ge=0, le=65535, description="port of /metrics; 0 for any free port")
    advertise: str = Field(
        "",
        max_length=261,
        description="HOST:PORT or HOST that clients connect to; empty for the listen address or, when listening on all interfaces, "
        "the local address that routes to the coordinator or sidecar",
    )
    peer_address: str = Field(
        "",
        max_length=261,
        description="HOST:PORT that other workers connect to for KV cache and file transfer, if it differs from the client address "
        "(as in a container network); empty for the client address",
    )
    http_address: str = Field(
        "",
        max_length=261,
        description="HOST:PORT of an OpenAI-compatible HTTP server for this worker's models, to which the gateway's endpoint picker "
        "routes proxied requests; empty for none",
    )
    coordinator_host: str = Field("127.0.0.1", max_length=253, description="coordinator host; empty for a cluster without one")
    coordinator_port: int = Field(9000, ge=1, le=65535, description="gRPC port of the coordinator")
    further_coordinators: str = Field(
        "", max_length=4096, description="comma-separated HOST:PORT of the other coordinators, with leader election"
    )
    coordinator_tls_authority: Path | None = Field(
        None,
        description="CA certificate (PEM) for verifying the coordinator; enables TLS to it; empty for --tls-authority",
    )
    sidecar: str = Field("", max_length=261, description="HOST:PORT of the gRPC port of this worker's gossip sidecar; empty for none")
    sidecar_tls_authority: Path | None = Field(
        None, description="CA certificate (PEM) for verifying the sidecar; enables TLS to it; empty for --tls-authority"
    )
    token_file: Path | None = Field(
        None,
        description="file with this worker's token (`roost token worker NODE_ID`), for coordinators, sidecars and workers that have "
        "--tokens; needs --coordinator-tls-authority or --sidecar-tls-authority",
    )
    memory: int = Field(
        0,
        ge=0,
        le=MAX_SIZE_BYTES,
        description='memory budget for models, in bytes or like "300MB" or "2GiB"; 0 for --host-memory plus the GPUs; '
        '"shared" or "shared:12GB" for RAM that the workers of one machine share; "1/3" for a third of the default RAM',
    )
    host_memory: int = Field(
        0,
        ge=0,
        le=MAX_SIZE_BYTES,
        description="the part of the budget that is not on GPUs; 0 for 60% of machine or container memory, or --memory if that is set",
    )
    gpu_share: float = Field(1.0, ge=0, le=1, description="the most of each GPU's memory that this worker's models may use; 0 for no GPU")
    eviction: Literal["lru", "cost-aware", "adaptive"] = Field(
        "lru",
        description="which idle model to evict first: least recently used, lowest expected reload cost, or whichever of the two "
        "would have saved the most load time recently",
    )
    slots: int = Field(
        0,
        ge=0,
        le=MAX_SLOTS,
        description="maximum concurrent requests; 0 for as many as the loaded models batch (limits.parallel), "
        f"with {CPU_SLOTS} shared by the GGUF and simulated models on the CPU",
    )
    queue_capacity: int = Field(256, ge=1, le=100_000, description="maximum queued requests; further requests are rejected")
    tenants: Path | None = Field(
        default=None,
        description="tenants file, reloaded on change, for the weights and priority caps of clients that bypass the gateways; "
        "default: weight 1 and no cap",
    )
    request_memory: int = Field(
        256_000_000,
        ge=1_000_000,
        le=MAX_SIZE_BYTES,
        description='memory limit for queued and running requests, in bytes or like "256MB"; a request uses its own size, '
        "and briefly 10 times that while it is received",
    )
    state_memory: int = Field(
        256_000_000,
        ge=0,
        le=MAX_SIZE_BYTES,
        description='memory limit for the KV caches of migrating streams, in bytes or like "256MB"; a stream that does not fit repeats '
        "its prefill; 0 disables KV cache transfer",
    )
    cluster_models: Literal["data", "trusted", "off"] = Field(
        "data",
        description="which models to take from the coordinator: those that are mere data, also those that run any program or read any "
        "file or variable (trusted), or none",
    )
    model_folders: Annotated[tuple[Path, ...], NoDecode] = Field(
        (), description="folder in which the coordinator's models may name files, beside --models-dir; a variable lists several with colons"
    )
    state_dir: Path | None = Field(
        None, description="folder for pins and the last copy of the coordinator's models; default: one under ~/.local/state/roost"
    )
    conversation_disk: int = Field(
        20_000_000_000,
        ge=0,
        le=MAX_SIZE_BYTES,
        description="disk space beside --models-dir for the KV caches of conversations that lose their slot or model, in bytes or like "
        '"20GB"; least recently used ones are dropped; 0 saves none',
    )
    keep_conversations: bool = Field(
        default=False,
        description="keep the saved conversations across a restart, in files beside the models that reveal their text to this user",
    )
    vllm_spare: bool = Field(
        default=True,
        description="start vLLM models from a process that has already imported vLLM, and keep one ready while they swap and RAM is free",
    )
    lmcache_memory: int = Field(
        0,
        ge=0,
        le=MAX_SIZE_BYTES,
        description='RAM, out of the budget, for an LMCache server that keeps the conversations of vLLM models across swaps, like "8GB"; '
        "needs lmcache in vLLM's environment; 0 for none",
    )
    aging_s: float = Field(
        10.0,
        gt=0,
        le=3600,
        json_schema_extra={"flag": "--aging"},
        description="seconds in the queue that raise a request by one priority level",
    )
    protect_s: float = Field(
        PROTECT_S,
        ge=0,
        le=86_400,
        json_schema_extra={"flag": "--protect"},
        description="seconds after a request during which background work cannot evict its model; at least 5 of the model's load times",
    )
    models: Path | None = Field(
        None, description="a catalogue (models.toml), a folder of GGUF files or one such file; empty for the built-in catalogue"
    )
    adopt: str = Field(
        "",
        max_length=4096,
        description="comma-separated URLs of running model servers, such as http://127.0.0.1:11434, whose models this worker offers, "
        "loads and unloads; without --models they replace the built-in catalogue",
    )
    models_dir: Path = Field(
        Path("~/.cache/roost/models"), validation_alias="roost_models_dir", description="folder of model files; created if missing"
    )
    model_packages: str = Field(
        BUILT_IN_PACKAGE,
        max_length=4096,
        validation_alias="roost_model_packages",
        description="comma-separated Python packages allowed to generate model files (source package:NAME); empty for none",
    )
    disk_budget: int = Field(
        0,
        ge=0,
        le=MAX_SIZE_BYTES,
        description='disk space for the files that Roost fetches into --models-dir, in bytes or like "200GB"; least recently used files '
        "are removed to stay within it, and sleepers' files get what is left; 0 for no limit",
    )
    fetch_stall_s: float = Field(
        STALL_S,
        ge=1,
        le=86_400,
        json_schema_extra={"flag": "--fetch-stall"},
        description="seconds without progress before the download, copy or conversion of a model's files fails",
    )
    max_sleepers: int = Field(
        1024,
        ge=0,
        le=1024,
        description="most evicted models that may sleep instead of being stopped; by default only memory limits them; 0 disables sleep",
    )
    threads: int = Field(0, ge=0, le=256, description="CPU threads per model; 0 for the usable physical cores, divided by --local-workers")
    local_workers: int = Field(1, ge=1, le=1024, description="workers that divide this machine's cores, if --threads is 0")
    time_scale: float = Field(1.0, gt=0, le=1000, description="multiplier for simulated model latencies; 0.01 is 100 times faster")
    report_interval_s: float = Field(
        1.0, ge=0.05, le=60, json_schema_extra={"flag": "--report-interval"}, description="seconds between reports when nothing changes"
    )
    load_timeout_s: float = Field(
        1800.0,
        gt=0,
        le=86_400,
        json_schema_extra={"flag": "--load-timeout"},
        description="seconds before a model load times out, not counting its fetch",
    )
    engine_silence_s: float = Field(
        3.0,
        ge=1,
        le=3600,
        json_schema_extra={"flag": "--engine-silence"},
        description="seconds before a stopped llama.cpp process is killed; one that only sleeps gets at least 10 times as long",
    )
    reader_timeout_s: float = Field(
        60.0,
        ge=1,
        le=86_400,
        json_schema_extra={"flag": "--reader-timeout"},
        description="seconds a client may stop reading its stream before its slot is freed; halved while requests are queued",
    )
    drain_timeout_s: float = Field(
        30.0,
        ge=0,
        le=3600,
        json_schema_extra={"flag": "--drain-timeout"},
        description="seconds that accepted requests get to finish on shutdown; they then migrate or end. "
        f"Unless this is set, those that cannot migrate get {FINISH_TIMEOUT_S:g} s",
    )

    _shared_budget: SharedBudget | None = PrivateAttr(None)

    @model_validator(mode="wrap")
    @classmethod
    def _take_shared_budget(cls, given: object, validate: ModelWrapValidatorHandler[Self]) -> Self:
        """Keep a shared budget apart, so that `memory` and `host_memory` remain this worker's own limits in bytes."""
        if not isinstance(given, dict):
            return validate(given)
        budgets = {name: budget for name in ("memory", "host_memory") if (budget := parse_shared_budget(given.get(name), name))}
        settings = validate(given | dict.fromkeys(budgets, 0))
        if budgets:
            settings._shared_budget = min(budgets.values(), key=lambda budget: budget.total_bytes)  # noqa: SLF001 - its own class
        return settings

    @field_validator(
        "memory", "host_memory", "request_memory", "state_memory", "conversation_disk", "lmcache_memory", "disk_budget", mode="before"
    )
    @classmethod
    def _parse_memory(cls, raw: object, info: ValidationInfo) -> object:
        if not isinstance(raw, str):
            return raw
        if info.field_name == "memory" and (share := re.fullmatch(r"1/([1-9][0-9]{0,3})", raw)):
            return container_memory_bytes(int(share[1]))
        # A disk budget of a few bytes would delete every download.
        return parse_size_setting(raw, info.field_name or "", needs_unit=info.field_name == "disk_budget")

    @field_validator("model_folders", mode="before")
    @classmethod
    def _parse_folders(cls, raw: object) -> object:
        folders = raw.split(os.pathsep) if isinstance(raw, str) else raw
        return [os.path.expanduser(each) for each in folders if each] if isinstance(folders, list) else raw  # noqa: PTH111  # never raises

    @field_validator("node_id")
    @classmethod
    def _check_node_id(cls, node_id: str) -> str:
        return check_worker_name(node_id) if node_id else node_id

    @property
    def finish_timeout_s(self) -> float:
        """How long a stop waits for the requests that cannot move. Whoever sets the drain timeout bounds the whole stop with it."""
        return self.drain_timeout_s if "drain_timeout_s" in self.model_fields_set else FINISH_TIMEOUT_S

    @property
    def name(self) -> str:
        """The configured node id, or HOSTNAME-PID if there is none."""
        if self.node_id:
            return self.node_id
        suffix = f"-{os.getpid()}"
        host = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname()) or "worker"
        return host[: MAX_WORKER_NAME - len(suffix)] + suffix

    @property
    def allowed_packages(self) -> AllowedPackages:
        return AllowedPackages(name for name in self.model_packages.split(",") if name.strip())

    @property
    def shared_budget(self) -> SharedBudget | None:
        """The RAM that this worker shares with others, or None if its budget is its own."""
        return self._shared_budget

    @property
    def memory_budget_bytes(self) -> int:
        """The bytes of host RAM that loaded models may use on a worker without GPUs."""
        shared_bytes = 0 if self._shared_budget is None else self._shared_budget.own_bytes
        return (min(filter(None, (self.memory, self.host_memory, shared_bytes)), default=0) or model_memory_bytes()) - self.lmcache_memory

    @model_validator(mode="after")
    def _check_lmcache_memory(self) -> Self:
        if 0 < self.lmcache_memory < MIN_LMCACHE_BYTES:
            least, got = format_size(MIN_LMCACHE_BYTES), format_size(self.lmcache_memory)
            raise InvalidField("lmcache_memory", f'must be 0 or at least {least}, as in "8GB" (got {got})')
        if self.lmcache_memory and (left_bytes := self.memory_budget_bytes) <= 0:
            budget = format_size(left_bytes + self.lmcache_memory)
            raise InvalidField("lmcache_memory", f"leaves nothing of the RAM budget of {budget} for models; lower it, or raise --memory")
        return self

    @field_validator("advertise")
    @classmethod
    def _check_advertise(cls, advertise: str) -> str:
        try:
            check_address(_advertised(advertise, 1) if advertise else "")  # schedulers would reject every report with a bad address
        except InvalidField as error:
            raise ValueError(f"must be HOST:PORT or HOST, with a port of 1-65535: {error.problem}") from error
        return advertise

    @field_validator("http_address", "peer_address")
    @classmethod
    def _check_address(cls, address: str, info: ValidationInfo) -> str:
        check_address(address, info.field_name or "")
        return address

    @field_validator("coordinator_host")
    @classmethod
    def _check_coordinator_host(cls, host: str) -> str:
        return plain_host(host)

    @field_validator("adopt")
    @classmethod
    def _check_adopt(cls, urls: str) -> str:
        full = [url if "://" in url else f"http://{url}" for each in urls.split(",") if (url := each.strip())]
        if not all(is_base_url(url) and url.isprintable() and "#" not in url for url in full):
            raise ValueError("must be the URLs of model servers, such as http://127.0.0.1:11434, separated by commas")
        return ",".join(full)

    @field_validator("sidecar")
    @classmethod
    def _check_sidecar(cls, sidecar: str) -> str:
        return _host_and_port(sidecar) if sidecar else ""

    @field_validator("further_coordinators")
    @classmethod
    def _check_further_coordinators(cls, coordinators: str) -> str:
        return ",".join(_host_and_port(each.strip()) for each in coordinators.split(",") if each.strip())

    @property
    def coordinator(self) -> str:
        """The first coordinator's HOST:PORT, or empty if there is none."""
        return self.coordinator_host and join(self.coordinator_host, self.coordinator_port)

    @model_validator(mode="after")
    def _require_tls_for_the_token(self) -> Self:
        if self.token_file is not None and self.coordinator_tls is None and self.sidecar_tls is None:
            raise InvalidField("token_file", "would be sent in plain text: also set coordinator_tls_authority or sidecar_tls_authority")
        return self

    @property
    def coordinators(self) -> tuple[str, ...]:
        """The HOST:PORT of every configured coordinator."""
        return tuple(filter(None, (self.coordinator, *self.further_coordinators.split(","))))

    @property
    def coordinator_tls(self) -> TlsFiles | None:
        """TLS files for connecting to the coordinator, or None for plaintext."""
        return self._tls_to(self.coordinator_tls_authority)

    @property
    def sidecar_tls(self) -> TlsFiles | None:
        """TLS files for connecting to the sidecar, or None for plaintext."""
        return self._tls_to(self.sidecar_tls_authority)

    @property
    def worker_tls(self) -> TlsFiles | None:
        """TLS files for connecting to other workers, or None if this worker itself serves plaintext."""
        if self.tls is None:
            return None
        return self._tls_to(self.coordinator_tls_authority) or replace(self.tls, token=self.token_file)

    def _tls_to(self, authority: Path | None) -> TlsFiles | None:
        authority = authority or self.tls_authority
        if authority is None:
            return None
        return TlsFiles(certificate=self.tls_certificate, key=self.tls_key, authority=authority, token=self.token_file)

    def address(self, port: int) -> str:
        """Return the HOST:PORT to advertise to clients, given the bound port. May block on address discovery."""
        if self.advertise:
            return _advertised(self.advertise, port)
        towards = [*([(self.coordinator_host, self.coordinator_port)] if self.coordinator_host else []), *self._sidecar_address()]
        return join(reachable_host(self.host, towards=towards, by_name=self.tls is not None), port)

    def _sidecar_address(self) -> list[tuple[str, int]]:
        host, _, port = self.sidecar.rpartition(":")
        return [(host.strip("[]"), int(port))] if host else []


def _host_and_port(raw: str) -> str:
    found = re.fullmatch(r"(?:\[[^\]]+\]|[^:\[\]\s/]+):(\d{1,5})", raw)
    if found is None or not 0 < int(found[1]) < 65536:
        raise ValueError("must be HOST:PORT, or [ADDRESS]:PORT for IPv6, with a port of 1-65535")
    return raw


def _advertised(advertise: str, port: int) -> str:
    """Return the address `advertise` as HOST:PORT, appending `port` if the address has no port."""
    if re.fullmatch(r".+:\d+", advertise) and (advertise.count(":") == 1 or "]:" in advertise):
        return advertise
    return join(advertise.strip("[]"), port)
