"""Unknown Roost environment variables are reported. Those meant for other processes are not."""

import pytest

from roost.infra.environment import find_misspelt

KNOWN = {"ROOST_WORKER_HOST", "ROOST_WORKER_MEMORY", "ROOST_WORKER_PORT", "ROOST_WORKER_SLOTS", "ROOST_MODELS_DIR"}


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("ROOST_WORKER_MEMRY", "ROOST_WORKER_MEMORY"),
        ("ROOST_WORKER_MEMORY_BYTES", "ROOST_WORKER_MEMORY"),
        ("ROOST_WORKR_SLOTS", "ROOST_WORKER_SLOTS"),
        ("ROOST_MODEL_DIR", "ROOST_MODELS_DIR"),
        ("ROOST_WORKER_XYZZY", ""),
    ],
)
def test_an_unknown_variable_is_reported_with_the_nearest_known_one(name: str, meant: str) -> None:
    assert list(find_misspelt({name: "1", "ROOST_WORKER_HOST": "::1"}, "ROOST_WORKER_", KNOWN)) == [(name, meant)]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("ROOST_WORKER_SLOTS", "4"),
        ("ROOST_GATEWAY_SLOTS", "4"),  # other programs of the same machine
        ("ROOST_COORDINATOR", "127.0.0.1:9000"),
        ("ROOST_TOKEN_FILE", "token"),
        ("ROOST_PORT", "tcp://10.96.0.7:9000"),  # Kubernetes service links for roost, roost-worker and roost-worker-north
        ("ROOST_SERVICE_HOST", "10.96.0.7"),
        ("ROOST_WORKER_SERVICE_PORT_GRPC", "8001"),
        ("ROOST_WORKER_PORT_8001_TCP_ADDR", "10.96.0.7"),
        ("ROOST_WORKER_NORTH_PORT", "tcp://10.96.0.7:8001"),
        ("WORKER_MEMRY", "1GB"),
    ],
)
def test_variables_for_other_processes_are_ignored(name: str, value: str) -> None:
    assert list(find_misspelt({name: value}, "ROOST_WORKER_", KNOWN)) == []
