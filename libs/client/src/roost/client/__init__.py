"""Roost's Python clients. Applications call a gateway with `Client` or `AsyncClient`. `RoostClient` operates a cluster."""

from roost.client.api import AsyncClient, Client
from roost.client.api_requests import image, tool
from roost.client.client import RoostClient
from roost.client.errors import CallTimedOut, ClusterUnreachable, Failure, GenerationInterrupted, NoWorkerTookIt
from roost.client.results import (
    ClusterState,
    Decision,
    ModelForecast,
    ModelSnapshot,
    Plane,
    PlannedAction,
    PlannedStep,
    WorkerOutcome,
    WorkerSnapshot,
)
from roost.cluster.decision import Action
from roost.cluster.memory.pool_use import PoolUse
from roost.cluster.models.tier_use import TierUse
from roost.cluster.models.tiers import Sleeper, StorageTier, StoredModel, WeightsPlace
from roost.infra.errors import RemoteError

__all__ = [
    "Action",
    "AsyncClient",
    "CallTimedOut",
    "Client",
    "ClusterState",
    "ClusterUnreachable",
    "Decision",
    "Failure",
    "GenerationInterrupted",
    "ModelForecast",
    "ModelSnapshot",
    "NoWorkerTookIt",
    "Plane",
    "PlannedAction",
    "PlannedStep",
    "PoolUse",
    "RemoteError",
    "RoostClient",
    "Sleeper",
    "StorageTier",
    "StoredModel",
    "TierUse",
    "WeightsPlace",
    "WorkerOutcome",
    "WorkerSnapshot",
    "image",
    "tool",
]
