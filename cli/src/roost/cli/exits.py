"""Exit codes of the `roost` command, and the mapping from errors to them."""

import enum

import grpc

from roost.client.errors import ClusterUnreachable, NotRecorded, NoWorkerTookIt
from roost.cluster.errors import (
    ChangeRefused,
    CommandFailed,
    ContextExceeded,
    DatabaseUnavailable,
    InvalidField,
    NoCapacity,
    NoWorkers,
    RoostError,
    UnknownEntry,
    UnknownModel,
    UnknownRequest,
    UnknownWorker,
    WorkerDraining,
)
from roost.infra.errors import RemoteError


class ExitCode(enum.IntEnum):
    """Stable exit codes that scripts may rely on."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNREACHABLE = 3
    UNKNOWN_NAME = 4
    NO_CAPACITY = 5
    INTERRUPTED = 130
    BROKEN_PIPE = 141


MEANINGS = {
    ExitCode.OK: "success",
    ExitCode.FAILED: "rejected or failed",
    ExitCode.USAGE: "invalid usage, or a value out of range",
    ExitCode.UNREACHABLE: "the cluster is unreachable",
    ExitCode.UNKNOWN_NAME: "no such model, worker or request",
    ExitCode.NO_CAPACITY: "no worker is available or has capacity",
    ExitCode.INTERRUPTED: "interrupted by Ctrl-C",
    ExitCode.BROKEN_PIPE: "broken output pipe",
}

_BY_ERROR: tuple[tuple[tuple[type[RoostError], ...], ExitCode], ...] = (
    ((ChangeRefused,), ExitCode.FAILED),
    ((InvalidField,), ExitCode.USAGE),
    ((ClusterUnreachable, DatabaseUnavailable), ExitCode.UNREACHABLE),
    ((UnknownEntry, UnknownModel, UnknownWorker, UnknownRequest, NotRecorded), ExitCode.UNKNOWN_NAME),
    ((NoCapacity, NoWorkers, WorkerDraining, NoWorkerTookIt), ExitCode.NO_CAPACITY),
)

_BY_STATUS = {
    grpc.StatusCode.INVALID_ARGUMENT: ExitCode.USAGE,
    grpc.StatusCode.UNIMPLEMENTED: ExitCode.UNREACHABLE,
    grpc.StatusCode.NOT_FOUND: ExitCode.UNKNOWN_NAME,
    grpc.StatusCode.RESOURCE_EXHAUSTED: ExitCode.NO_CAPACITY,
    grpc.StatusCode.UNAVAILABLE: ExitCode.NO_CAPACITY,
}

_BY_WORKER_REASON = {
    InvalidField.reason: ExitCode.USAGE,
    ContextExceeded.reason: ExitCode.USAGE,
    UnknownModel.reason: ExitCode.UNKNOWN_NAME,
    NoCapacity.reason: ExitCode.NO_CAPACITY,
}


def exit_code_of(error: RoostError) -> ExitCode:
    """Return the exit code for a Roost error."""
    if isinstance(error, RemoteError):
        return _BY_STATUS.get(error.code, ExitCode.FAILED)
    if isinstance(error, CommandFailed):
        return _BY_WORKER_REASON.get(error.worker_reason, ExitCode.FAILED)
    return next((code for kinds, code in _BY_ERROR if isinstance(error, kinds)), ExitCode.FAILED)


def exit_codes_help() -> str:
    """Format the exit codes for --help."""
    return "Exit codes:\n" + "\n".join(f"{code.value:>5} {meaning}" for code, meaning in MEANINGS.items())
