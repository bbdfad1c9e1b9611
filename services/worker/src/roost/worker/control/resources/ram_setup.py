"""Find what limits a worker's RAM for models, and join the workers that share it."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from roost.cluster.sizes import format_size
from roost.infra.process.deployment import deployment
from roost.infra.process.memory_limit import (
    containers_memory_bytes,
    machine_memory_bytes,
    physical_memory_bytes,
    shared_memory_bytes,
    virtual_machine,
)
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import get_logger
from roost.worker.hosting.ram_ledger import RamLedger
from roost.worker.recipes.memory_remedy import RamSetup
from roost.worker.settings import WorkerSettings

LEDGER_FOLDER = ".shared-memory"  # in --models-dir

log = get_logger()


def ram_setup(settings: WorkerSettings) -> RamSetup:
    """Return what limits the worker's RAM."""
    limit_bytes = machine_memory_bytes()
    machine_bytes = containers_memory_bytes()
    is_set_aside = machine_bytes < physical_memory_bytes()
    return RamSetup(
        deployment=deployment(),
        machine_bytes=machine_bytes,
        virtual_machine=virtual_machine() or ("in the limit of Docker's cgroup" if is_set_aside else ""),
        limit_bytes=limit_bytes if limit_bytes < machine_bytes else 0,
        default_bytes=shared_memory_bytes(),
        stated_bytes=settings.memory,
        stated_host_bytes=settings.host_memory,
        is_shared=settings.shared_budget is not None,
        reserved_bytes=settings.lmcache_memory,
    )


def warn_of_excess(settings: WorkerSettings) -> None:
    """Warn if a worker without GPUs has been given more than its container's limit."""
    if 0 < (limit_bytes := ram_setup(settings).limit_bytes) < settings.memory_budget_bytes:
        budget, limit = format_size(settings.memory_budget_bytes), format_size(limit_bytes)
        why = f"its models may take {budget}, but its container or unit is limited to {limit}, so the kernel may kill them"
        log.warning("memory_above_limit", why=f"{why}; lower ROOST_WORKER_MEMORY (--memory), or raise the limit")


@contextmanager
def ledger_of(settings: WorkerSettings) -> Iterator[RamLedger | None]:
    """Hold the worker's place in the ledger of a shared budget, or yield None if it has its own. Raises CannotStart."""
    if settings.shared_budget is None:
        yield None
        return
    folder = settings.shared_budget.folder or settings.models_dir.expanduser() / LEDGER_FOLDER
    try:
        ledger = RamLedger(folder)
    except OSError as error:
        fix = "free some of its disk or make it writable, or give each worker a size in ROOST_WORKER_MEMORY (--memory)"
        raise CannotStart(f"workers that share memory need the folder {folder}: {error.strerror or error}; {fix}") from error
    with closing(ledger):
        yield ledger
