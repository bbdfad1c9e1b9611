"""Tell how this process was deployed, so that a message can name the step that applies there."""

import enum
import os
from pathlib import Path
from typing import Final

LOCAL_CLUSTER_VARIABLE: Final = "ROOST_IN_LOCAL_CLUSTER"  # set by `roost up`
_IMAGE_FILE: Final = "/catalogue/models.toml"  # marks Roost's container images, which cannot install anything


class Deployment(enum.Enum):
    """Where a process gets its settings."""

    COMMAND_LINE = enum.auto()
    LOCAL_CLUSTER = enum.auto()  # one of several workers of `roost up`
    COMPOSE = enum.auto()
    KUBERNETES = enum.auto()


def is_in_image() -> bool:
    """Return whether this process runs in one of Roost's container images."""
    return Path(_IMAGE_FILE).is_file()


def deployment() -> Deployment:
    """Return how this process was deployed. A container outside Kubernetes counts as one of Compose."""
    if LOCAL_CLUSTER_VARIABLE in os.environ:
        return Deployment.LOCAL_CLUSTER
    if not is_in_image():
        return Deployment.COMMAND_LINE
    return Deployment.KUBERNETES if "KUBERNETES_SERVICE_HOST" in os.environ else Deployment.COMPOSE
