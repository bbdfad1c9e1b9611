"""The lines of a ready message that name the device."""

from types import SimpleNamespace

import pytest

from roost.cli.output.devices import COMPOSE_MAC_STEP, COMPOSE_NVIDIA_STEP, INSTALL_STEP, device_lines, ready_lines
from roost.cluster.gpu_status import GpuStatus, remedy_for
from roost.cluster.worker_state import Liveness, WorkerState


def worker(name, state, names="", problem=""):
    return WorkerState(name, gpu_state=state, gpu_names=names, gpu_problem=problem)


@pytest.mark.parametrize(
    ("state", "names", "device", "steps", "compose_steps"),
    [
        ("ready", "Apple M2", "GPU", [], []),
        ("needs_build", "NVIDIA L4", "CPU", [INSTALL_STEP], [COMPOSE_NVIDIA_STEP]),
        ("none", "", "CPU", [], [COMPOSE_NVIDIA_STEP, COMPOSE_MAC_STEP]),
        ("off", "", "CPU", [], []),
        ("", "", "unknown", [], []),
        ("from a later release", "", "unknown", [], []),
    ],
)
def test_like_workers_share_one_line_and_only_the_steps_that_can_help(state, names, device, steps, compose_steps):
    states = [worker("a", state, names), worker("b", state, names)]
    line, *rest = device_lines(states, is_compose=False)
    assert line.startswith(f"Device: {device}")
    assert names in line
    assert rest == steps
    assert device_lines(states, is_compose=True) == [line, *compose_steps]


def test_unlike_workers_are_named_and_a_lost_gpu_has_the_drivers_message_and_its_remedy():
    problem = "gpu0: GPU is lost"
    healthy, lost, step = device_lines([worker("b", "lost", problem=problem), worker("a", "ready", "L4")], is_compose=False)
    assert healthy.startswith("Device of a: GPU")
    assert lost.startswith("Device of b: CPU")
    assert problem in lost
    assert remedy_for(problem) in step


def test_no_workers_give_no_lines():
    assert device_lines([], is_compose=True) == []


def test_any_message_of_a_driver_fits_a_report():
    status = GpuStatus.of("lost", [f"card {number}" for number in range(64)], "\x1b[31mfäiled\n" * 100)
    assert all(line.isprintable() for line in device_lines([worker("a", *status)], is_compose=False))


@pytest.mark.parametrize(("engines", "needs_build"), [(["command"], False), (["command", "llama-server"], True)])
def test_only_a_model_on_the_bundled_llama_cpp_needs_its_gpu_build(engines, needs_build):
    models = [SimpleNamespace(model=SimpleNamespace(group=None, is_simulated=False, engine=engine)) for engine in engines]
    workers = [SimpleNamespace(state=worker("w", "needs_build", "NVIDIA L4"), liveness=Liveness.LIVE)]
    assert (INSTALL_STEP in ready_lines(SimpleNamespace(models=models, workers=workers))) is needs_build
