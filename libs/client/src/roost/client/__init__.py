"""Roost's Python clients. Applications call a gateway with `Client` or `AsyncClient`. `RoostClient` talks to schedulers and workers."""

from roost.client.api import AsyncClient, Client
from roost.client.api_requests import image, tool
from roost.client.client import RoostClient
from roost.client.errors import CallTimedOut, ClusterUnreachable, Failure, GenerationInterrupted, NoWorkerTookIt
from roost.client.results import (
    Accepted,
    ClusterState,
    Completed,
    Decision,
    Event,
    Exactness,
    FinishReason,
    Generation,
    ModelForecast,
    ModelSnapshot,
    Phase,
    Plane,
    PlannedAction,
    PlannedStep,
    Progress,
    Resumed,
    ResumePolicy,
    Scheduled,
    Timings,
    Token,
    Usage,
    WorkerOutcome,
    WorkerSnapshot,
)
from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.embedding import Embedding
from roost.cluster.memory.pool_use import PoolUse
from roost.cluster.models.tier_use import TierUse
from roost.cluster.models.tiers import StorageTier, StoredModel
from roost.flow.effects import Pause
from roost.placement.decision import Action
from roost.service.errors import RemoteError

__all__ = [
    "Accepted",
    "Action",
    "AsyncClient",
    "CallTimedOut",
    "Chat",
    "ChatMessage",
    "Client",
    "ClusterState",
    "ClusterUnreachable",
    "Completed",
    "Decision",
    "Embedding",
    "Event",
    "Exactness",
    "Failure",
    "FinishReason",
    "Generation",
    "GenerationInterrupted",
    "ModelForecast",
    "ModelSnapshot",
    "NoWorkerTookIt",
    "Pause",
    "Phase",
    "Plane",
    "PlannedAction",
    "PlannedStep",
    "PoolUse",
    "Progress",
    "RemoteError",
    "ResumePolicy",
    "Resumed",
    "RoostClient",
    "Scheduled",
    "StorageTier",
    "StoredModel",
    "TierUse",
    "Timings",
    "Token",
    "Usage",
    "WorkerOutcome",
    "WorkerSnapshot",
    "image",
    "tool",
]
