"""The verdict on a worker from its gateways' probes."""

from roost.cluster.reach import DIAL_OUT, DIRECT, PROBING, UNREACHABLE
from roost.coordinator.reachability import Reachability, TrackedWorker
from roost.v1.gateway_hub_pb2 import WorkerProbe


def cluster(*gateways, wants_probe=True):
    table, asked, worker = Reachability(), [], TrackedWorker("w", wants_probe, ("a:1", ""))
    for name in gateways:
        table.add_gateway(name, lambda _, name=name: asked.append(name))
    table.add_worker(worker)
    return table, asked, worker


def result(reach, address="a:1"):
    return WorkerProbe(worker_id="w", address=address, reach=reach, problem="refused\x1b" if reach == UNREACHABLE else "")


def test_a_worker_is_unreachable_only_while_every_gateway_fails():
    table, _, worker = cluster("g1", "g2")
    table.record("g1", result(UNREACHABLE))
    assert worker.reach == PROBING
    table.record("g2", result(UNREACHABLE))
    assert (worker.reach, worker.problem) == (UNREACHABLE, "refused?")
    table.record("g1", result(DIAL_OUT))
    assert (worker.reach, worker.problem) == (DIAL_OUT, "")
    table.remove_gateway("g1")
    assert worker.reach == UNREACHABLE
    table.remove_gateway("g2")
    assert worker.reach == DIRECT


def test_a_worker_that_asks_for_no_probe_is_probed_after_a_failed_call_and_until_it_is_reached():
    table, asked, _ = cluster("g1", "g2", wants_probe=False)
    assert asked == []
    table.record("g1", result(UNREACHABLE))
    table.remind("g1")
    assert asked == ["g2", "g1"]
    table.record("g1", result(DIRECT))
    table.remind("g1")
    assert asked == ["g2", "g1"]


def test_a_new_address_is_judged_anew():
    table, _, worker = cluster("g1")
    table.record("g1", result(UNREACHABLE))
    table.set_addresses(worker, ("b:1", ""))
    table.record("g1", result(UNREACHABLE))
    assert worker.reach == PROBING
