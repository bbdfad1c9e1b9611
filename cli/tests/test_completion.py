"""Shell tab completion, invoked as bash does."""

import asyncio
import os
import sys

import pytest
from client_peers import Roost, StandInCluster

AS_ROOST = "import sys; sys.argv = ['roost']; from roost.cli.app import main; main()"


async def completions(line: str) -> list[str]:
    """Return the completions for the last word of the line."""
    variables = {"_ROOST_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", AS_ROOST, env={**os.environ, **variables}, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    out, err = await process.communicate()
    assert not err
    return out.decode().split()


@pytest.mark.parametrize(
    ("line", "names"),
    [("load --coordinator {} lla", ["llama-7b"]), ("load --coordinator {} x", []), ("drain --coordinator {} w", ["worker-1"])],
)
async def test_names_that_the_cluster_knows_are_offered(cluster: StandInCluster, line: str, names: list[str]) -> None:
    assert await completions(f"roost {line.format(cluster.scheduler.address)}") == names


async def test_request_ids_are_completed_newest_first_and_listed_when_none_is_given(cluster: StandInCluster, roost: Roost) -> None:
    await cluster.add_worker("worker-1")
    at = ("--coordinator", cluster.scheduler.address)
    for name in ("mine-1", "other", "mine-2"):
        assert (await roost("schedule", "llama-7b", "--request-id", name, "--reserve", *at)).code == 0
    assert await completions(f"roost explain {' '.join(at)} mi") == ["mine-2", "mine-1"]
    listed = (await roost("explain", *at)).out
    assert [line.split()[1] for line in listed.splitlines() if "llama-7b" in line] == ["mine-1", "other", "mine-2"]


async def test_completion_is_empty_and_silent_if_the_cluster_is_unreachable(dead_address: str) -> None:
    assert await completions(f"roost load --coordinator {dead_address} gem") == []
