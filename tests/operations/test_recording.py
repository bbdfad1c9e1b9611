"""Recordings of real processes replay to the same decisions after a stop, a kill or a file rotation."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from fork_server import run
from local_cluster import LocalCluster, clean_environment

from roost.gateway.text_client import TextClient

pytestmark = pytest.mark.slow

MODEL = """
[models.{name}]
engine = "simulated"
source = "published"
size = "1GB"
limits = {{ parallel = 8 }}
options = {{ tier = "nvme-pcie4" }}
"""
MODELS = ("one", "two", "three", "four", "five")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    made = LocalCluster(tmp_path, tmp_path / "models.toml", policy="expected-wait")
    assert made.models_file is not None
    made.models_file.write_text("".join(MODEL.format(name=name) for name in MODELS))
    yield made
    made.stop()


def start(cluster: LocalCluster, *record: str) -> None:
    cluster.coordinator_args = ("--record", str(cluster.folder / "decisions.jsonl"), *record)
    cluster.start_coordinator()
    cluster.start_workers("worker-0", "worker-1", "worker-2", extra=("--memory", "2GB", "--slots", "2", "--time-scale", "0.2"))
    cluster.await_live(3)


def roost(*arguments: str) -> tuple[int, str, str]:
    done = run("roost.cli", *arguments, environment={**clean_environment(), "COLUMNS": "200"})
    return done.returncode, done.stdout, done.stderr


async def send_requests(cluster: LocalCluster, count: int) -> None:
    async with TextClient(cluster.address) as client:
        names = [MODELS[number * number % len(MODELS)] for number in range(count)]
        requests = (
            client.generate_text(name, "Once", max_tokens=1, request_id=f"r{number}", priority=number % 10)
            for number, name in enumerate(names)
        )
        await asyncio.gather(*requests)


@pytest.mark.e2e
async def test_a_coordinators_recording_replays_the_same_and_explains(cluster: LocalCluster) -> None:
    start(cluster)
    await send_requests(cluster, 60)
    cluster.kill("worker-1")
    cluster.await_live(2)
    await send_requests(cluster, 60)
    cluster.stop()
    file = str(cluster.folder / "decisions.jsonl")
    code, out, err = roost("replay", file, "--json")
    replayed = json.loads(out)
    assert (code, err) == (0, "")
    assert replayed["decisions"] == replayed["identical"] >= 120
    assert replayed["files"][0]["note"] == ""
    code, out, _ = roost("replay", file, "--policy", "least-loaded", "--json")
    compared = json.loads(out)
    assert code == 0
    assert compared["asked"] >= 120
    assert compared["recorded"]["served"] + compared["recorded"]["cold_starts"] >= 120
    code, out, _ = roost("explain", "r7", "--file", file)
    assert code == 0
    assert {"expected-wait", "central"} <= set(out.split())
    code, out, err = roost("explain", "nobody", "--file", file)
    assert code == 4
    assert "'nobody'" in err


async def test_a_killed_coordinators_recording_replays_up_to_its_last_moments(cluster: LocalCluster) -> None:
    start(cluster)
    await send_requests(cluster, 60)
    recording = cluster.folder / "decisions.jsonl"
    cluster.await_state(lambda _: recording.read_text().count('"op":"ask"') == 60)  # the writer runs in the background
    cluster.kill("coordinator")
    with (cluster.folder / "decisions.jsonl").open("a") as file:
        file.write('{"op":"place","now":12.')
    code, out, err = roost("replay", str(cluster.folder / "decisions.jsonl"))
    assert code == 0, err
    assert "decisions.jsonl" in err, "a warning names the truncated file"
    counts = out.splitlines()[-1].split()
    assert counts[0] == counts[2]
    assert int(counts[0]) >= 50


async def test_a_full_file_is_followed_by_another_that_replays_by_itself(cluster: LocalCluster) -> None:
    start(cluster, "--record-bytes", "100000")
    for _ in range(6):
        await send_requests(cluster, 60)
    cluster.stop()
    files = [cluster.folder / "decisions.jsonl.1", cluster.folder / "decisions.jsonl"]
    assert all(100 < file.stat().st_size < 200_000 for file in files)
    code, out, _ = roost("replay", str(files[1]), "--json")
    replayed = json.loads(out)
    assert code == 0
    assert [each["file"] for each in replayed["files"]] == [str(file) for file in files]
    assert replayed["decisions"] == replayed["identical"]
    assert all(each["decisions"] for each in replayed["files"][:1])
    assert "recording_rotated" in cluster.log("coordinator")
    assert "recording_stopped" not in cluster.log("coordinator")
