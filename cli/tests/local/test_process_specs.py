"""The processes, ports and arguments of `roost up`."""

import ipaddress
from dataclasses import replace
from itertools import pairwise

import pytest

from roost.cli.local.process_specs import WORKER_MODULE, ClusterOptions, Mode, ProcessSpec, cluster_processes
from roost.cli.local.processes import keeping_s
from roost.cluster.errors import InvalidField
from roost.infra.process.addresses import reachable_host
from roost.worker.conversations.store import save_limit_s

OPTIONS = ClusterOptions(workers=2, host="127.0.0.1", coordinator_port=9000, base_worker_port=8000, metrics_port=9100)


def test_worker_i_listens_on_the_base_port_plus_i() -> None:
    specs = cluster_processes(OPTIONS)
    assert [(spec.name, [wanted.port for wanted in spec.ports]) for spec in specs] == [
        ("coordinator", [9000, 9100]),
        ("worker-1", [8001, 9101]),
        ("worker-2", [8002, 9102]),
    ]


@pytest.mark.parametrize(("workers", "flag", "threads"), [(1, None, None), (3, None, None), (3, 5, "5")])
def test_each_worker_may_use_all_cores_unless_the_flag_sets_the_threads(workers, flag, threads) -> None:
    specs = [
        dict(pairwise(spec.arguments)) for spec in cluster_processes(replace(OPTIONS, workers=workers, threads=flag)) if spec.is_worker
    ]
    assert [(flags.get("--threads"), flags.get("--local-workers")) for flags in specs] == [(threads, None)] * workers


def test_with_required_keys_every_service_is_its_owners_and_shares_one_metrics_token(tmp_path) -> None:
    specs = cluster_processes(replace(OPTIONS, mode=Mode.HYBRID, gateway_port=8080, state_dir=str(tmp_path), requires_keys=True))
    assert not any("--no-owner-only" in spec.arguments for spec in specs)
    assert {dict(pairwise(spec.arguments))["--metrics-token-file"] for spec in specs} == {str(tmp_path / "metrics.token")}


def test_a_gateway_has_http_and_grpc_ports_a_thousand_apart_and_knows_every_scheduler() -> None:
    gateway = cluster_processes(replace(OPTIONS, gateway_port=8080))[-1]
    assert (gateway.name, [wanted.port for wanted in gateway.ports]) == ("gateway", [8080, 9080, 9180])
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
    words = " ".join(cluster_processes(options)[1].arguments)
    for part in ("--node-id worker-1", "--host 0.0.0.0 --port 8001", "--coordinator-host 127.0.0.1 --coordinator-port 9000",
                 "--advertise here.example", "--memory 300MB", "--slots 2", "--models /m.toml", "--metrics-port 0"):  # fmt: skip
        assert part in words


@pytest.mark.parametrize("mode", list(Mode))
def test_the_aging_setting_reaches_every_process_that_queues_requests(mode: Mode) -> None:
    arguments = [" ".join(spec.arguments) for spec in cluster_processes(replace(OPTIONS, mode=mode, aging_s=2.5))]
    assert len(arguments) == {Mode.CENTRAL: 3, Mode.GOSSIP: 4, Mode.HYBRID: 5}[mode]
    assert all("--aging 2.5" in each for each in arguments)
    assert not any("--aging" in " ".join(spec.arguments) for spec in cluster_processes(replace(OPTIONS, mode=mode)))


def test_several_coordinators_agree_through_etcd_and_workers_and_clients_know_them_all() -> None:
    options = replace(OPTIONS, mode=Mode.HYBRID, coordinators=3, etcd_dir="/private")
    specs = {spec.name: " ".join(spec.arguments) for spec in cluster_processes(options)}
    names = ["coordinator", "coordinator-2", "coordinator-3"]
    assert [name for name in specs if not name.startswith(("worker", "sidecar"))] == ["etcd-1", "etcd-2", "etcd-3", *names]
    assert all("--etcd unix:/private/client:1,unix:/private/client:2,unix:/private/client:3" in specs[name] for name in names)
    assert "http://" not in specs["etcd-1"]
    further = ",".join(options.coordinator_addresses[1:])
    assert f"--further-coordinators {further}" in specs["worker-1"]
    assert further in options.targets[0]
    with pytest.raises(InvalidField, match=r"coordinators: .*--mode gossip"):
        replace(options, mode=Mode.GOSSIP)


def test_gossip_mode_has_a_sidecar_per_worker_and_no_coordinator() -> None:
    options = replace(OPTIONS, mode=Mode.GOSSIP, policy="random")
    specs = cluster_processes(options)
    assert [(spec.name, [wanted.port for wanted in spec.ports]) for spec in specs] == [
        ("sidecar-1", [7946, 7846, 9201]),
        ("sidecar-2", [7947, 7847, 9202]),
        ("worker-1", [8001, 9101]),
        ("worker-2", [8002, 9102]),
    ]
    assert [spec.is_worker for spec in specs] == [False, False, True, True]
    assert options.targets == ("127.0.0.1:7846", "127.0.0.1:7847")
    sidecar, worker = " ".join(specs[1].arguments), " ".join(specs[3].arguments)
    for part in ("--node-id worker-2", "--seeds 127.0.0.1:7946,127.0.0.1:7947", "--policy random"):
        assert part in sidecar
    assert "--coordinator-host  --sidecar 127.0.0.1:7847" in worker


def test_in_hybrid_mode_workers_report_to_the_coordinator_and_to_their_sidecars_and_clients_have_both() -> None:
    options = replace(OPTIONS, mode=Mode.HYBRID)
    specs = cluster_processes(options)
    assert [spec.name for spec in specs] == ["coordinator", "sidecar-1", "sidecar-2", "worker-1", "worker-2"]
    assert "--coordinator-host 127.0.0.1 --coordinator-port 9000 --sidecar 127.0.0.1:7847" in " ".join(specs[-1].arguments)
    assert options.targets == ("roost://127.0.0.1:9000/127.0.0.1:7846,127.0.0.1:7847",)
    assert options.coordinator_address == "127.0.0.1:9000"


def test_each_scheduler_records_to_its_own_file() -> None:
    central, gossip = (cluster_processes(replace(OPTIONS, mode=mode, record_dir="/kept")) for mode in (Mode.CENTRAL, Mode.GOSSIP))
    assert [" ".join(spec.arguments).partition("--record ")[2].split()[:1] for spec in (*central, *gossip)] == [
        *(["/kept/coordinator.jsonl"], [], []),
        *(["/kept/sidecar-1.jsonl"], ["/kept/sidecar-2.jsonl"], [], []),
    ]


def test_two_processes_never_share_a_port() -> None:
    with pytest.raises(InvalidField, match=r"worker-1 .*9000.* coordinator"):
        cluster_processes(ClusterOptions(workers=1, host="127.0.0.1", coordinator_port=9000, base_worker_port=8999, metrics_port=None))


@pytest.mark.parametrize("host", ["127.0.0.1", "box.example", "::1"])
def test_workers_advertise_their_listen_address(host: str) -> None:
    assert reachable_host(host) == host


@pytest.mark.parametrize(("host", "version"), [("0.0.0.0", 4), ("::", 6)])
def test_workers_on_a_wildcard_address_advertise_an_address_of_this_machine(host: str, version: int) -> None:
    address = ipaddress.ip_address(reachable_host(host))
    assert (address.version, address.is_unspecified) == (version, False)


def test_a_worker_that_keeps_conversations_is_given_the_time_to_save_them(monkeypatch):
    spec = ProcessSpec("worker-1", WORKER_MODULE, (), ())
    assert keeping_s(spec) == 0
    monkeypatch.setenv("ROOST_WORKER_KEEP_CONVERSATIONS", "True")
    assert keeping_s(spec) >= 2 * save_limit_s(10**12)
