"""The processes, ports and arguments that `roost up` plans."""

from __future__ import annotations

import ipaddress
from dataclasses import replace
from itertools import pairwise

import pytest

from roost.cli.local.plan import WORKER_MODULE, ClusterOptions, Mode, ProcessPlan, plan_cluster
from roost.cli.local.processes import keeping_s
from roost.cluster.errors import InvalidField
from roost.service.process.addresses import reachable_host
from roost.worker.conversations.store import save_limit_s

OPTIONS = ClusterOptions(workers=2, host="127.0.0.1", coordinator_port=9000, base_worker_port=8000, metrics_port=9100)


def test_worker_i_listens_on_the_base_port_plus_i() -> None:
    plans = plan_cluster(OPTIONS)
    assert [(plan.name, [planned.port for planned in plan.ports]) for plan in plans] == [
        ("coordinator", [9000, 9100]),
        ("worker-1", [8001, 9101]),
        ("worker-2", [8002, 9102]),
    ]


@pytest.mark.parametrize(("workers", "flag", "threads"), [(1, None, None), (3, None, None), (3, 5, "5")])
def test_workers_divide_the_cores_unless_the_flag_sets_the_threads(workers, flag, threads) -> None:
    plans = [dict(pairwise(plan.arguments)) for plan in plan_cluster(replace(OPTIONS, workers=workers, threads=flag)) if plan.is_worker]
    assert [(flags.get("--threads"), flags["--local-workers"]) for flags in plans] == [(threads, str(workers))] * workers


def test_with_required_keys_every_service_is_its_owners_and_shares_one_metrics_token(tmp_path) -> None:
    plans = plan_cluster(replace(OPTIONS, mode=Mode.HYBRID, gateway_port=8080, state_dir=str(tmp_path), requires_keys=True))
    assert all("--owner-only" in plan.arguments for plan in plans)
    assert {dict(pairwise(plan.arguments))["--metrics-token-file"] for plan in plans} == {str(tmp_path / "metrics.token")}


def test_a_gateway_has_http_and_grpc_ports_a_thousand_apart_and_knows_every_scheduler() -> None:
    gateway = plan_cluster(replace(OPTIONS, gateway_port=8080))[-1]
    assert (gateway.name, [planned.port for planned in gateway.ports]) == ("gateway", [8080, 9080, 9180])
    assert "--cluster 127.0.0.1:9000" in " ".join(gateway.arguments)


def test_a_worker_gets_the_coordinators_address_and_its_resource_limits() -> None:
    options = ClusterOptions(
        workers=1,
        host="0.0.0.0",
        coordinator_port=9000,
        base_worker_port=8000,
        metrics_port=None,
        memory="300MB",
        slots=2,
        models="/m.toml",
        advertised_host="here.example",
    )
    words = " ".join(plan_cluster(options)[1].arguments)
    for part in ("--node-id worker-1", "--host 0.0.0.0 --port 8001", "--coordinator-host 127.0.0.1 --coordinator-port 9000",
                 "--advertise here.example", "--memory 300MB", "--slots 2", "--models /m.toml", "--metrics-port 0"):  # fmt: skip
        assert part in words


@pytest.mark.parametrize("mode", list(Mode))
def test_the_aging_setting_reaches_every_process_that_queues_requests(mode: Mode) -> None:
    arguments = [" ".join(plan.arguments) for plan in plan_cluster(replace(OPTIONS, mode=mode, aging_s=2.5))]
    assert len(arguments) == {Mode.CENTRAL: 3, Mode.GOSSIP: 4, Mode.HYBRID: 5}[mode]
    assert all("--aging 2.5" in each for each in arguments)
    assert not any("--aging" in " ".join(plan.arguments) for plan in plan_cluster(replace(OPTIONS, mode=mode)))


def test_several_coordinators_agree_through_etcd_and_workers_and_clients_know_them_all() -> None:
    options = replace(OPTIONS, mode=Mode.HYBRID, coordinators=3)
    plans = {plan.name: " ".join(plan.arguments) for plan in plan_cluster(options)}
    names = ["coordinator", "coordinator-2", "coordinator-3"]
    assert [name for name in plans if not name.startswith(("worker", "sidecar"))] == ["etcd-1", "etcd-2", "etcd-3", *names]
    assert all("--etcd 127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383" in plans[name] for name in names)
    further = ",".join(options.coordinator_addresses[1:])
    assert f"--further-coordinators {further}" in plans["worker-1"]
    assert further in options.targets[0]
    with pytest.raises(InvalidField, match=r"coordinators: .*--mode gossip"):
        replace(options, mode=Mode.GOSSIP)


def test_gossip_mode_has_a_sidecar_per_worker_and_no_coordinator() -> None:
    options = replace(OPTIONS, mode=Mode.GOSSIP, policy="random")
    plans = plan_cluster(options)
    assert [(plan.name, [planned.port for planned in plan.ports]) for plan in plans] == [
        ("sidecar-1", [7946, 7846, 9201]),
        ("sidecar-2", [7947, 7847, 9202]),
        ("worker-1", [8001, 9101]),
        ("worker-2", [8002, 9102]),
    ]
    assert [plan.is_worker for plan in plans] == [False, False, True, True]
    assert options.targets == ("127.0.0.1:7846", "127.0.0.1:7847")
    sidecar, worker = " ".join(plans[1].arguments), " ".join(plans[3].arguments)
    for part in ("--node-id worker-2", "--seeds 127.0.0.1:7946,127.0.0.1:7947", "--policy random"):
        assert part in sidecar
    assert "--coordinator-host  --sidecar 127.0.0.1:7847" in worker


def test_in_hybrid_mode_workers_report_to_the_coordinator_and_to_their_sidecars_and_clients_have_both() -> None:
    options = replace(OPTIONS, mode=Mode.HYBRID)
    plans = plan_cluster(options)
    assert [plan.name for plan in plans] == ["coordinator", "sidecar-1", "sidecar-2", "worker-1", "worker-2"]
    assert "--coordinator-host 127.0.0.1 --coordinator-port 9000 --sidecar 127.0.0.1:7847" in " ".join(plans[-1].arguments)
    assert options.targets == ("roost://127.0.0.1:9000/127.0.0.1:7846,127.0.0.1:7847",)
    assert options.coordinator_address == "127.0.0.1:9000"


def test_each_scheduler_records_to_its_own_file() -> None:
    central, gossip = (plan_cluster(replace(OPTIONS, mode=mode, record_dir="/kept")) for mode in (Mode.CENTRAL, Mode.GOSSIP))
    assert [" ".join(plan.arguments).partition("--record ")[2].split()[:1] for plan in (*central, *gossip)] == [
        *(["/kept/coordinator.jsonl"], [], []),
        *(["/kept/sidecar-1.jsonl"], ["/kept/sidecar-2.jsonl"], [], []),
    ]


def test_two_processes_never_share_a_port() -> None:
    with pytest.raises(InvalidField, match=r"worker-1 .*9000.* coordinator"):
        plan_cluster(ClusterOptions(workers=1, host="127.0.0.1", coordinator_port=9000, base_worker_port=8999, metrics_port=None))


@pytest.mark.parametrize("host", ["127.0.0.1", "box.example", "::1"])
def test_workers_advertise_their_listen_address(host: str) -> None:
    assert reachable_host(host) == host


@pytest.mark.parametrize(("host", "version"), [("0.0.0.0", 4), ("::", 6)])
def test_workers_on_a_wildcard_address_advertise_an_address_of_this_machine(host: str, version: int) -> None:
    address = ipaddress.ip_address(reachable_host(host))
    assert (address.version, address.is_unspecified) == (version, False)


def test_a_worker_that_keeps_conversations_is_given_the_time_to_save_them(monkeypatch):
    plan = ProcessPlan("worker-1", WORKER_MODULE, (), ())
    assert keeping_s(plan) == 0
    monkeypatch.setenv("ROOST_WORKER_KEEP_CONVERSATIONS", "True")
    assert keeping_s(plan) >= 2 * save_limit_s(10**12)
