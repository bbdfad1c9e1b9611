import pytest
from stand_in_gpus import StandInGpus


@pytest.fixture
def install_gpus(tmp_path, monkeypatch):
    """A function that gives this process stand-in GPUs, which the worker then samples often."""
    monkeypatch.setattr("roost.worker.gpu.monitor.SAMPLE_S", 0.05)
    return lambda *sizes, **options: StandInGpus(tmp_path / "gpus", sizes, **options).install(monkeypatch)


@pytest.fixture
def server_gpus(install_gpus, monkeypatch):
    """As `install_gpus`, for tests that run only stand-in servers: llama.cpp is not probed, which saves a process."""
    monkeypatch.setattr("roost.worker.gpu.discovery.has_llama_cpp", lambda: False)
    return lambda *sizes, **options: install_gpus(*sizes, llama_cpp=False, **options)
