"""The one table of who may call what. What is not in it nobody may call."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final


class Role(enum.Enum):
    """What a caller is, as the second part of its certificate's URI and of a token's line says."""

    CLIENT = "client"  # asks where requests run, and runs them
    GATEWAY = "gateway"  # a client that speaks for others
    WORKER = "worker"  # reports as itself, and as nobody else
    SIDECAR = "sidecar"  # hands an operator's commands on to another sidecar, and a request's where that one decides
    COORDINATOR = "coordinator"
    OPERATOR = "operator"  # may do everything
    MONITOR = "monitor"  # read-only: cluster state, and the metrics of all tenants

    __hash__ = object.__hash__  # it is looked up in each call, and Enum's own would hash its name anew


_ALL: Final = frozenset(Role)
_ASKING: Final = frozenset({Role.CLIENT, Role.GATEWAY, Role.SIDECAR, Role.COORDINATOR, Role.OPERATOR})
_REPORTING: Final = frozenset({Role.WORKER, Role.OPERATOR})
_COMMANDING: Final = frozenset({Role.SIDECAR, Role.COORDINATOR, Role.OPERATOR})
_CONTINUING: Final = frozenset({Role.WORKER, Role.SIDECAR, Role.COORDINATOR, Role.OPERATOR})
_OPERATING: Final = frozenset({Role.OPERATOR})

_BY_SERVICE: Final[Mapping[str, Mapping[str, frozenset[Role]]]] = {
    "roost.v1.Scheduler": {
        "Schedule": _ASKING,
        "ScheduleStream": _ASKING,
        "GetClusterState": _ALL,
        "WatchClusterState": _ALL,
        "ExplainDecision": _OPERATING,  # of anybody's request
    },
    "roost.v1.Coordinator": {
        "Connect": _REPORTING,
        "ReportLoad": _REPORTING,
        "LoadModel": _OPERATING,
        "UnloadModel": _OPERATING,
        "UnpinModel": _OPERATING,
        "DrainWorker": _OPERATING,
        "Plan": _OPERATING,
        "Forecast": _OPERATING,
    },
    "roost.v1.Worker": {
        "Generate": _ASKING,
        "ListModels": _ALL,
        "GetState": _ALL,
        "LoadModel": _COMMANDING,
        "UnloadModel": _COMMANDING,
        "Drain": _COMMANDING,
        "ExportState": _CONTINUING,  # what a prompt has become: no client's
    },
    "roost.v1.Gossip": {
        "Publish": _REPORTING,
        "CommandWorker": _COMMANDING,
        "GetMembers": _ALL,
        "WatchMembers": _ALL,
        "Join": _OPERATING,
        "Leave": _OPERATING,
        "ListKeys": _OPERATING,
        "InstallKey": _OPERATING,
        "UseKey": _OPERATING,
        "RemoveKey": _OPERATING,
    },
    "roost.v1.Inference": {"Generate": _ASKING, "Chat": _ASKING, "Embed": _ASKING, "ListModels": _ALL},
    "inference.GRPCInferenceService": {
        **dict.fromkeys(
            ("ServerLive", "ServerReady", "ModelReady", "ServerMetadata", "ModelMetadata", "ModelConfig", "RepositoryIndex"), _ALL
        ),
        "ModelInfer": _ASKING,
        "ModelStreamInfer": _ASKING,
        "RepositoryModelLoad": _OPERATING,
        "RepositoryModelUnload": _OPERATING,
    },
    "envoy.service.ext_proc.v3.ExternalProcessor": {"Process": _ASKING},
    "grpc.reflection.v1.ServerReflection": {"ServerReflectionInfo": _ALL},
    "grpc.reflection.v1alpha.ServerReflection": {"ServerReflectionInfo": _ALL},
}
ROLES: Final[Mapping[str, frozenset[Role]]] = MappingProxyType(
    {f"/{service}/{method}": roles for service, methods in _BY_SERVICE.items() for method, roles in methods.items()}
)
# What they bring must not be overheard.
WITH_SECRETS: Final = frozenset({"/roost.v1.Gossip/InstallKey"})
# Load balancers and container engines look after a process without being anybody.
OPEN_TO_ALL: Final = frozenset({"/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/List", "/grpc.health.v1.Health/Watch"})


def roles_for(method: str) -> frozenset[Role]:
    """Who may call "/package.Service/Method": nobody, if no row says who."""
    return ROLES.get(method, frozenset())


def roles_table() -> str:
    """Markdown: who may call each method."""
    rows = ["| RPC | " + " | ".join(role.value for role in Role) + " |", "| --- |" + " --- |" * len(Role)]
    for method, roles in ROLES.items():
        if not method.startswith("/grpc."):
            name = (
                method.removeprefix("/roost.v1.").removeprefix("/inference.").removeprefix("/envoy.service.ext_proc.v3.").replace("/", ".")
            )
            rows.append(f"| `{name}` | " + " | ".join("yes" if role in roles else "" for role in Role) + " |")
    return "\n".join(rows)
