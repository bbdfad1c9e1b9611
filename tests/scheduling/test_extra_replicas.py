"""A coordinator's list of spare replicas reaches the worker that needs memory through the client. Uses real processes."""

from pathlib import Path

import pytest
from local_cluster import LocalCluster, State

from roost.gateway.text_client import TextClient

pytestmark = pytest.mark.slow


def held(state: State) -> dict[str, str]:
    return {each.report.node_id: "".join(sorted(each.report.loaded_models)) for each in state.workers}


async def test_a_spare_replica_is_evicted_before_a_less_recently_used_only_replica(tmp_path: Path) -> None:
    models = tmp_path / "models.toml"
    models.write_text("".join(f'[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "10MB"\n' for name in "abcd"))
    cluster = LocalCluster(tmp_path, models, "expected-wait", worker_args=("--memory", "25MB"))
    try:
        cluster.start_coordinator()
        cluster.start_workers("w1", "w2")
        cluster.await_live(2)
        async with TextClient(cluster.address) as client:
            for node_id, model in (("w1", "a"), ("w2", "b"), ("w1", "c"), ("w2", "c")):
                await client.load_model(model, worker_id=node_id)
            cluster.await_state(lambda state: held(state) == {"w1": "ac", "w2": "bc"})
            await client.generate_text("d", "one", max_tokens=1)
        after = held(cluster.await_state(lambda state: "d" in "".join(held(state).values())))
        assert after in ({"w1": "ad", "w2": "bc"}, {"w1": "ac", "w2": "bd"})
    finally:
        cluster.stop()
