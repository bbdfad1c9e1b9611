"""The settings that the coordinator and the gossip sidecar have in common."""

from pathlib import Path
from urllib.parse import urlsplit

from pydantic import Field, field_validator

from roost.infra.settings import ServiceSettings
from roost.scheduler.config import LONGEST_WAIT_S
from roost.scheduler.explain.records import DEFAULT_CAPACITY
from roost.scheduler.plans.registry import DEFAULT_PLANS, parse_plans, plan_names
from roost.scheduler.queueing.dispatcher import AGING_S
from roost.scheduler.registry import DEFAULT_POLICY, policy_factory, policy_names
from roost.scheduler_driver.recorder import DEFAULT_BYTES, MIN_BYTES


class SchedulerSettings(ServiceSettings):
    """The settings of a process that schedules requests. Host, TLS and logging fields come from `ServiceSettings`."""

    policy: str = Field(default=DEFAULT_POLICY, min_length=1, max_length=64, description=f"scheduling policy: {', '.join(policy_names())}")
    plans: str = Field(
        default=",".join(DEFAULT_PLANS),
        max_length=256,
        description=f"comma-separated background plans that load and move models, empty for none: {', '.join(plan_names())}",
    )
    models: Path | None = Field(
        default=None,
        description="models known before any worker reports: a catalogue (models.toml), a folder of GGUF files or one such file; "
        "empty for the built-in catalogue",
    )
    remember: int = Field(
        default=DEFAULT_CAPACITY,
        ge=0,
        le=100_000,
        description="number of recent decisions kept for roost explain, each with up to 8 candidate workers; 0 for none",
    )
    aging_s: float = Field(
        default=AGING_S,
        gt=0,
        le=3600,
        json_schema_extra={"flag": "--aging"},
        description="seconds in the queue that raise a request's priority by 1, as on the workers; priority 9 is served in arrival order",
    )
    max_wait_s: float = Field(
        default=LONGEST_WAIT_S,
        gt=0,
        le=86_400,
        json_schema_extra={"flag": "--max-wait"},
        description="seconds that a request may wait in this scheduler's queue for busy workers before it gets NO_CAPACITY (HTTP 429)",
    )
    gateway_console: str = Field(
        default="",
        max_length=2048,
        description="URL of a gateway's web console, which this console links to for the playground, error rate and TTFT",
    )
    record: Path | None = Field(default=None, description="file that records decisions and their inputs for roost replay; empty for none")
    record_bytes: int = Field(
        default=DEFAULT_BYTES,
        ge=MIN_BYTES,
        le=1_000_000_000_000,
        description="size at which the recording rotates to FILE.1, replacing the previous one; needs twice this much disk space",
    )
    command_timeout_s: float = Field(
        default=3600.0,
        gt=0,
        le=86_400,
        json_schema_extra={"flag": "--command-timeout"},
        description="timeout in seconds for load, unload and drain if the caller sets no deadline; large models take minutes",
    )

    @field_validator("gateway_console")
    @classmethod
    def _check_gateway_console(cls, url: str) -> str:
        parts = urlsplit(url)
        if url and not (parts.scheme in {"http", "https"} and parts.hostname):
            raise ValueError("must be an http or https URL, such as http://127.0.0.1:9180/console/")
        return url

    @field_validator("plans")
    @classmethod
    def _check_plans(cls, plans: str) -> str:
        parse_plans(plans)  # raises InvalidField, listing the valid names
        return plans

    @field_validator("policy")
    @classmethod
    def _check_policy(cls, policy: str) -> str:
        policy_factory(policy)  # raises InvalidField, listing the valid names
        return policy
