"""Run a worker until SIGINT or SIGTERM (`python -m roost.worker`), or prepare model files (`... prepare [MODEL...]`)."""

import argparse
import os
import sys
from collections.abc import Sequence

from roost.infra.process.compose_environment import adapt_to_compose
from roost.infra.process.early_signals import prepare_service

if sys.argv[1:2] == ["prepare"]:
    adapt_to_compose()
else:
    prepare_service()

import uvloop

from roost.cluster.errors import RoostError
from roost.cluster.gpu_status import GPU_LOST, GPU_NEEDS_BUILD, GpuStatus, describe_device, remedy_for
from roost.cluster.worker_state import WorkerState
from roost.infra.catalogue_file import CatalogueFile
from roost.infra.process.lifecycle import EXIT_OK, Signals, freeze_after_start, reloading, restart_process, run
from roost.infra.process.startup import CannotStart, refuse_to_start
from roost.infra.settings import command_line, read_settings, warn_of_misspelt
from roost.infra.telemetry.logs import configure, get_logger
from roost.worker.app import worker
from roost.worker.model_files.store.model_store import prepare_models
from roost.worker.settings import MODELS_VARIABLE, WorkerSettings
from roost.worker.tasks import until

PROGRAM = "python -m roost.worker"
DESCRIPTION = """Load models, run requests on them, and report state to a coordinator, a gossip sidecar or both.
`prepare [MODEL...]` downloads and converts model files ahead of time. Each flag has an environment variable; flags take precedence."""


def main(argv: Sequence[str]) -> int:
    """Run the command line and return the exit code."""
    return prepare(argv[1:]) if argv[:1] == ["prepare"] else serve(argv)


def serve(argv: Sequence[str]) -> int:
    """Run a worker until it receives a stop signal or a restart command."""
    settings = read_settings(WorkerSettings, command_line(WorkerSettings, argv, PROGRAM, DESCRIPTION))
    configure("worker", verbose=settings.verbose, log_format=settings.log_format, log_file=settings.log_file)
    warn_of_misspelt(WorkerSettings, os.environ)

    should_restart = False

    async def run_worker(signals: Signals) -> None:
        nonlocal should_restart
        log = get_logger()
        async with worker(settings) as running, reloading(signals.hangup, running.reload, running.reload.is_due):
            freeze_after_start()
            log.info(
                "worker_started",
                node_id=running.node_id,
                address=running.address,
                metrics_port=running.metrics_port,
                coordinator=settings.coordinator,
                sidecar=settings.sidecar,
                memory_bytes=running.runtime.core.cache.budget_bytes,
                slots=settings.slots,
                **_device_fields(running.reporter.state()),
            )
            await until(signals.stop, running.runtime.restart.wait_until_due(running.runtime.wait_idle))
        should_restart = not signals.stop.is_set()  # a signal may also have come during the drain
        log.info("worker_stopped", node_id=running.node_id, starts_anew=should_restart)

    code = run(run_worker, loop_factory=uvloop.new_event_loop)
    if should_restart and code == EXIT_OK:
        restart_process()
    return code


def _device_fields(state: WorkerState) -> dict[str, str]:
    """Return the device that models will use, and the step to a better one if there is any."""
    fields = {"device": describe_device(GpuStatus(state.gpu_state, state.gpu_names, state.gpu_problem))}
    if state.gpu_state == GPU_NEEDS_BUILD:
        fields["fix"] = "for GGUF models, run `roost install-gpu`; in a container, use the CUDA image"
    elif state.gpu_state == GPU_LOST:
        fields["fix"] = remedy_for(state.gpu_problem)
    return fields


def prepare(argv: Sequence[str]) -> int:
    """Prepare the files of the named models (default: all) and print progress. Return 0 on success, 1 if a model fails."""
    parser = argparse.ArgumentParser(prog=f"{PROGRAM} prepare", description="Download and convert model files ahead of time.")
    parser.add_argument("names", metavar="MODEL", nargs="*", help="catalogue name; default: every model that has a file")
    parser.add_argument("--models", default=argparse.SUPPRESS, metavar="PATH", help="catalogue or GGUF folder; default: built-in models")
    parser.add_argument("--models-dir", default=argparse.SUPPRESS, metavar="DIR", help="folder of model files")
    given = vars(parser.parse_args(argv))
    names = given.pop("names")
    settings = read_settings(WorkerSettings, given)
    try:
        file = CatalogueFile(settings.models, MODELS_VARIABLE)
        catalogue = file.catalogue if names else file.own
        if not names and settings.models is not None and file.is_builtin:
            _print_line(f"Preparing the models of {settings.models}. To prepare a built-in model, give its name.")
        prepare_models(catalogue, names, settings.models_dir.expanduser(), _print_line, settings.allowed_packages)
    except CannotStart as error:
        refuse_to_start([str(error)])
    except RoostError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def _print_line(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
