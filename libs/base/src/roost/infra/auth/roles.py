"""The table of which roles may call which RPC. An unlisted method is denied to all."""

import enum
from collections.abc import Mapping
from typing import Final


class Role(enum.Enum):
    """A caller's role, taken from its certificate's URI or its line in the tokens file."""

    CLIENT = "client"  # schedules and runs requests
    GATEWAY = "gateway"  # a client that may act on behalf of tenants
    WORKER = "worker"  # reports its own state only
    SIDECAR = "sidecar"  # forwards operator and scheduler commands to other sidecars
    COORDINATOR = "coordinator"
    OPERATOR = "operator"  # may do everything
    MONITOR = "monitor"  # read-only: cluster state, and the metrics of all tenants

    __hash__ = object.__hash__  # hashed on every call; Enum's default hashes the name each time


_ALL: Final = frozenset(Role)
_REQUESTING: Final = frozenset({Role.CLIENT, Role.GATEWAY, Role.SIDECAR, Role.COORDINATOR, Role.OPERATOR})
_REPORTING: Final = frozenset({Role.WORKER, Role.OPERATOR})
_COMMANDING: Final = frozenset({Role.SIDECAR, Role.COORDINATOR, Role.OPERATOR})
_RESUMING: Final = frozenset({Role.WORKER, Role.SIDECAR, Role.COORDINATOR, Role.OPERATOR})
_OPERATING: Final = frozenset({Role.OPERATOR})
_READING: Final = frozenset({Role.GATEWAY, Role.MONITOR, Role.OPERATOR})  # a gateway checks its own caller

_BY_SERVICE: Final[Mapping[str, Mapping[str, frozenset[Role]]]] = {
    "roost.v1.Scheduler": {
        "Schedule": _REQUESTING,
        "ScheduleStream": _REQUESTING,
        "GetRevocation": _ALL,
        "GetClusterState": _ALL,
        "WatchClusterState": _ALL,
        "ExplainDecision": _OPERATING,  # covers any tenant's request
    },
    "roost.v1.Coordinator": {
        "Connect": _REPORTING,
        "ReportLoad": _REPORTING,
        "LoadModel": _OPERATING,
        "UnloadModel": _OPERATING,
        "UnpinModel": _OPERATING,
        "DrainWorker": _OPERATING,
        "ReplaceReplicas": _REPORTING,
        "Plan": _OPERATING,
        "Forecast": _OPERATING,
        "DialOut": _REQUESTING | {Role.MONITOR},  # the worker checks each call itself
    },
    "roost.v1.Admin": {
        "ListEntries": _READING,
        "PutEntry": _OPERATING,
        "DeleteEntry": _OPERATING,
        "UploadFiles": _OPERATING,
        "DownloadFile": _REPORTING,
        "WatchConfig": _REPORTING | {Role.GATEWAY},
        "GetConfigStatus": _ALL,
        "GetModelLogs": _OPERATING,
        "GetModelFit": _READING,
        "DescribeModel": _READING,
        "BackUp": _OPERATING,
        "Restore": _OPERATING,
        "AcceptDatabase": _OPERATING,
        "ListUploads": _OPERATING,
        "InspectSource": _OPERATING,
        "ListRunningRequests": _READING | {Role.CLIENT},  # a client gets only its own
        "CancelRequest": _OPERATING | {Role.GATEWAY, Role.CLIENT},  # likewise
        "ListQuantizations": _OPERATING,
    },
    "roost.v1.Records": {
        "AddRecords": _REPORTING | {Role.GATEWAY},
        "GetUsage": _READING | {Role.CLIENT},  # a client gets only its own
        "ListRequests": _READING | {Role.CLIENT},
        "ListModelEvents": _READING,
        "GetLastUse": _READING,
    },
    "roost.v1.Weights": {"ExchangeWeights": _REPORTING},
    "roost.v1.GatewayHub": {"Link": _OPERATING | {Role.GATEWAY}},  # carries every tenant's stored responses
    "roost.v1.Worker": {
        "Forward": _REQUESTING,
        "ExpireModel": _REQUESTING,  # withdraws only the caller's own use of the model
        "KeepModel": _REQUESTING,
        "ListModels": _ALL,
        "GetState": _ALL,
        "LoadModel": _COMMANDING,
        "UnloadModel": _COMMANDING,
        "Drain": _COMMANDING,
        "ExportState": _RESUMING,  # a KV cache reveals the prompt, so clients may not read it
        "ExportConversation": _RESUMING,
        "ImportConversation": _RESUMING,
        "FindFile": _RESUMING,
        "CopyFile": _RESUMING,  # weights may be gated or private
        "GetLogs": _OPERATING,  # a server's output may quote prompts
        "GetMetrics": _READING,  # of all tenants
    },
    "roost.v1.Gossip": {
        "Publish": _REPORTING,
        "CommandWorker": _COMMANDING,
        "GetDecisionOutcome": _COMMANDING,
        "GetMembers": _ALL,
        "WatchMembers": _ALL,
        "Join": _OPERATING,
        "Leave": _OPERATING,
        "ListKeys": _OPERATING,
        "InstallKey": _OPERATING,
        "UseKey": _OPERATING,
        "RemoveKey": _OPERATING,
    },
    "roost.api.v1.Inference": {
        **dict.fromkeys(("Chat", "StreamChat", "Complete", "StreamComplete", "Embed", "Rerank", "CountTokens"), _REQUESTING),
        "ListModels": _ALL,
    },
    "inference.GRPCInferenceService": {
        **dict.fromkeys(
            ("ServerLive", "ServerReady", "ModelReady", "ServerMetadata", "ModelMetadata", "ModelConfig", "RepositoryIndex"), _ALL
        ),
        "ModelInfer": _REQUESTING,
        "ModelStreamInfer": _REQUESTING,
        "RepositoryModelLoad": _OPERATING,
        "RepositoryModelUnload": _OPERATING,
    },
    "envoy.service.ext_proc.v3.ExternalProcessor": {"Process": _REQUESTING},
    "grpc.reflection.v1.ServerReflection": {"ServerReflectionInfo": _ALL},
    "grpc.reflection.v1alpha.ServerReflection": {"ServerReflectionInfo": _ALL},
}
ROLES: Final[Mapping[str, frozenset[Role]]] = frozendict(
    {f"/{service}/{method}": roles for service, methods in _BY_SERVICE.items() for method, roles in methods.items()}
)
# These requests carry secrets, so remote callers must use TLS.
WITH_SECRETS: Final = frozenset({"/roost.v1.Gossip/InstallKey"})
# A client may call these, but gets only its own records.
PER_CALLER: Final = frozenset(
    {"/roost.v1.Records/GetUsage", "/roost.v1.Records/ListRequests", "/roost.v1.Admin/ListRunningRequests", "/roost.v1.Admin/CancelRequest"}
)
# These are audited although a client may call them.
ALSO_AUDITED: Final = frozenset({"/roost.v1.Admin/CancelRequest"})
# Load balancers and container engines check health without credentials.
OPEN_TO_ALL: Final = frozenset({"/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/List", "/grpc.health.v1.Health/Watch"})


def roles_for(method: str) -> frozenset[Role]:
    """Return the roles that may call "/package.Service/Method". Empty for an unlisted method."""
    return ROLES.get(method, frozenset())


def roles_table() -> str:
    """Render a Markdown table of the roles that may call each method."""
    rows = ["| RPC | " + " | ".join(role.value for role in Role) + " |", "| --- |" + " --- |" * len(Role)]
    for method, roles in ROLES.items():
        if not method.startswith("/grpc."):
            name = (
                method[1:].removeprefix("roost.v1.").removeprefix("inference.").removeprefix("envoy.service.ext_proc.v3.").replace("/", ".")
            )
            rows.append(f"| `{name}` | " + " | ".join("yes" if role in roles else "" for role in Role) + " |")
    return "\n".join(rows)
