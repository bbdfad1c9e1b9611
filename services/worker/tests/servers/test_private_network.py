"""A server without a socket or a key starts only where no other account can reach its port."""

import subprocess
import sys

import pytest

from roost.worker.engines.command import private_network

WITHOUT_NAMESPACES = "from roost.worker.engines.command import private_network as it; it.can_isolate = lambda: False; it.main()"


@pytest.mark.parametrize(("place", "starts"), [(private_network.IN_IMAGE, True), (private_network.ON_HOST, False)])
def test_without_a_namespace_it_starts_only_in_a_container(tmp_path, place, starts):
    command = [sys.executable, "-c", WITHOUT_NAMESPACES, "socket", "1", place, "touch", "started"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode == 0, (tmp_path / "started").exists(), ".host" in done.stderr) == (starts, starts, not starts)
