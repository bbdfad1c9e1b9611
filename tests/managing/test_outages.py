"""Serving goes on without the coordinator and its database, also across restarts."""

import pytest
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import SIMULATED, managed_cluster
from postgres import NEEDS_POSTGRES
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import DatabaseUnavailable

pytestmark = pytest.mark.slow


@NEEDS_POSTGRES
def test_a_restarted_worker_and_gateway_serve_an_added_model_to_its_key_without_coordinator_and_database(tmp_path, postgres):
    with managed_cluster(tmp_path, database=postgres.new_database()) as cluster:
        sidecar = cluster.processes.start_sidecar("w")
        cluster.start_worker("w", f"--sidecar={sidecar}")
        gateway = cluster.start_gateway("--require-keys", targets=f"roost://{cluster.address}/{sidecar}")
        cluster.await_subscribers(2)
        cluster.roost("models", "add", "mine", "--cluster", "--source", write_tiny_gguf(tmp_path / "mine.gguf"), "--alias", "other")
        cluster.admin("put", "model", "forbidden", SIMULATED)
        key, revoked = (cluster.roost("api-keys", "create", name, "--model", "mine").strip() for name in ("ada", "bob"))
        cluster.roost("api-keys", "revoke", "bob")
        assert gateway.chat("mine", key).status_code == 200

        postgres.stop()
        try:
            cluster.processes.kill("coordinator")
            cluster.processes.kill("w")
            gateway.kill()
            cluster.start_worker("w", f"--sidecar={sidecar}")
            gateway.start()
            eventually(lambda: gateway.chat("other", key).status_code == 200)
            calls = (("mine", key), ("forbidden", key), ("mine", revoked), ("mine", ""))
            assert [gateway.chat(*call).status_code for call in calls] == [200, 403, 401, 401]

            # A coordinator that cannot read its database schedules, and takes nothing away.
            cluster.processes.start_coordinator()
            cluster.processes.await_live(1)
            eventually(lambda: len(cluster.admin("status").subscribers) == 2)
            with pytest.raises(DatabaseUnavailable):
                cluster.admin("delete", "key", "ada")
            assert gateway.chat("mine", key).status_code == 200
            new = cluster.start_gateway("--require-keys", name="new")
            assert new.chat("mine", key).status_code == 503  # it cannot tell yet
        finally:
            postgres.start()
        eventually(lambda: new.chat("mine", key).status_code == 200)
        cluster.await_subscribers(3)
        cluster.roost("api-keys", "revoke", "ada")
        assert [each.chat("mine", key).status_code for each in (gateway, new)] == [401, 401]


def test_a_gateway_that_restarts_while_the_only_coordinator_is_down_serves_a_limited_key(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w")
        gateway = cluster.start_gateway("--require-keys")
        cluster.await_subscribers(2)
        cluster.admin("put", "model", "mine", SIMULATED | {"aliases": ["other"]})
        cluster.admin("put", "model", "forbidden", SIMULATED)
        cluster.admin("put", "group", "any", {"models": ["other"]})
        key = cluster.admin("put", "key", "ada", {"models": ["mine"]}).secret

        def statuses():
            return [gateway.chat(name, key).status_code for name in ("mine", "other", "any", "forbidden")]

        eventually(lambda: statuses() == [200, 200, 200, 403])
        cluster.processes.kill("coordinator")
        assert statuses() == [200, 200, 200, 403]
        gateway.process.terminate()
        gateway.process.wait(HANG_TIMEOUT_S)
        gateway.start()
        assert statuses() == [200, 200, 200, 403]


def test_a_revocation_names_the_gateway_that_missed_it(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        gateway = cluster.start_gateway("--require-keys")
        cluster.await_subscribers(1)
        key = cluster.admin("put", "key", "ada", {}).secret
        gateway.kill()
        [warning] = cluster.admin("delete", "key", "ada")
        assert str(gateway.metrics_port) in warning
        assert [each.is_behind for each in cluster.admin("status").subscribers] == [True]
        gateway.start()
        cluster.await_subscribers(1)
        assert gateway.request("GET", "/v1/models", key).status_code == 401
