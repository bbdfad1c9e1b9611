"""Helm installs and upgrades the chart on a real kube-apiserver without warnings, and real coordinators elect a leader through it.

The cluster has no nodes: Pod Security admits the pods, but none runs. The coordinators are local processes.
"""

import re
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from fork_server import run, start
from installed_servers import eventually
from kube_cluster import CHART, CONTROL_PLANE, control_plane, missing_programs, render
from local_cluster import await_port, clean_environment
from manual_pages import DOCS, blocks_of
from unique_ports import free_port

ABSENT = missing_programs(*CONTROL_PLANE)
NO_HELM_3 = missing_programs("helm3")
HELMS = ["helm", pytest.param("helm3", marks=pytest.mark.skipif(bool(NO_HELM_3), reason=NO_HELM_3))]
RELEASED = Path(__file__).parents[1] / "compat/fixtures/b618f2f7/kubernetes"
EVERY_VALUE = Path(__file__).with_name("every_value.yaml")
WITHOUT_CRDS = ("--set", "podMonitors=false,prometheusRules=false")
# A coordinator, with its service account in the folder given as the first argument instead of the pod's mount.
COORDINATOR = """
import functools, pathlib, runpy, sys
from roost.coordinator.lease import kubernetes
kubernetes.in_cluster_api_server = functools.partial(kubernetes.in_cluster_api_server, account=pathlib.Path(sys.argv.pop(1)))
runpy.run_module("roost.coordinator", run_name="__main__")
"""

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("kube-apiserver"), pytest.mark.skipif(bool(ABSENT), reason=ABSENT)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("control-plane")) as default:
        default.create({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "nvidia"}, "handler": "nvidia"})
        yield default


@pytest.fixture
def namespace(cluster):
    return cluster.new_restricted_namespace()


def await_admitted_pods(namespace):
    """Wait until every workload has all its pods, which exist only if Pod Security admitted them."""

    def are_all_created():
        workloads = namespace.items("statefulsets,deployments")
        assert len(workloads) >= 2
        return all(each["status"].get("replicas", 0) >= each["spec"]["replicas"] for each in workloads)

    eventually(are_all_created)


def claim_template(namespace):
    [claim] = namespace.get("statefulset", "roost-worker")["spec"]["volumeClaimTemplates"]
    return claim["spec"]["resources"]["requests"]["storage"], claim["spec"].get("storageClassName")


def storage_commands(notes):
    """Return the commands that Helm's notes give for applying a storage change."""
    return [line.strip() for line in notes.splitlines() if line.startswith("  kubectl") and "port-forward" not in line]


@pytest.mark.parametrize("values", [*sorted((CHART.parent / "values").glob("*.yaml")), EVERY_VALUE], ids=lambda path: path.stem)
@pytest.mark.sweep(1)
def test_a_preset_installs_and_upgrades_to_the_defaults_without_warnings(namespace, values):
    namespace.run("helm", "install", "roost", CHART, "--values", values, *WITHOUT_CRDS)
    await_admitted_pods(namespace)
    namespace.run("helm", "upgrade", "roost", CHART, "--reset-values")
    assert namespace.get("statefulset", "roost-worker")["spec"]["replicas"] == 3


@pytest.mark.parametrize("helm", HELMS)
@pytest.mark.sweep(1)
def test_the_defaults_upgrade_to_every_value_without_warnings_and_keep_their_credentials(namespace, helm):
    namespace.run(helm, "install", "roost", CHART)
    await_admitted_pods(namespace)
    credentials = namespace.get("secret", "roost-credentials")["data"]
    namespace.run(helm, "upgrade", "roost", CHART, "--values", EVERY_VALUE)
    assert namespace.get("secret", "roost-credentials")["data"] == credentials
    assert namespace.get("ingress", "roost-gateway")["spec"]["tls"][0]["secretName"] == "llm-tls"


def test_another_rendering_cannot_replace_the_ca_of_a_running_cluster(namespace):
    namespace.run("helm", "install", "roost", CHART)
    credentials = namespace.get("secret", "roost-credentials")["data"]
    assert namespace.attempt("kubectl", "apply", "--filename=-", given=render("--show-only", "templates/credentials.yaml")).returncode
    assert namespace.get("secret", "roost-credentials")["data"] == credentials


def test_the_kubectl_manifests_apply_without_warnings(cluster):
    namespace = cluster.new_restricted_namespace("roost")
    namespace.run("kubectl", "apply", "--kustomize", CHART.parent / "overlays/one-machine")
    await_admitted_pods(namespace)


@pytest.mark.parametrize("helm", HELMS)
@pytest.mark.parametrize("preset", [pytest.param("one-machine", marks=pytest.mark.theory), "production"])
@pytest.mark.sweep(1)
def test_the_previous_release_upgrades_with_its_values(namespace, helm, preset):
    values = ("--values", RELEASED / f"values/{preset}.yaml", *WITHOUT_CRDS)
    installed = namespace.attempt(helm, "install", "roost", RELEASED / "chart", *values)
    assert installed.returncode == 0, installed.stderr
    assert "duplicate port name" in installed.stderr  # so a warning of the API server would fail these tests
    before = namespace.get("statefulset", "roost-worker")

    refused = namespace.attempt(helm, "upgrade", "roost", CHART, *values)
    [stop_gateways] = re.findall("kubectl .*", refused.stderr)
    namespace.shell(stop_gateways)
    for how in (("--reuse-values", "--set", "gateway.requireKeys=true"), values):
        assert storage_commands(namespace.run(helm, "upgrade", "roost", CHART, *how)) == []
        after = namespace.get("statefulset", "roost-worker")
        assert (after["metadata"]["uid"], after["spec"]["replicas"]) == (before["metadata"]["uid"], before["spec"]["replicas"])
        sidecar = after["spec"]["template"]["spec"]["initContainers"][-1]
        assert {port["name"] for port in sidecar["ports"]} == {"scheduler", "gossip", "gossip-tcp", "sidecar-metrics"}


@pytest.mark.parametrize("helm", HELMS)
@pytest.mark.sweep(0)
def test_a_storage_change_upgrades_and_the_printed_commands_apply_it(namespace, helm):
    name = {"name": namespace.name}
    volume = {"capacity": {"storage": "5Gi"}, "accessModes": ["ReadWriteOnce"], "csi": {"driver": "example.com", "volumeHandle": "1"}}
    namespace.create(
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": name,
            "provisioner": "example.com",
            "allowVolumeExpansion": True,
        },
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": name, "spec": {**volume, "storageClassName": namespace.name}},
    )
    namespace.run(
        helm,
        "install",
        "roost",
        CHART,
        "--set",
        f"coordinator.storage=,gateway.requireKeys=false,gateway.replicas=0,gateway.mostReplicas=0,workers.count=1,"
        f"workers.storage=5Gi,workers.storageClass={namespace.name}",
    )
    eventually(lambda: [claim["status"]["phase"] for claim in namespace.items("pvc")] == ["Bound"])
    pod = eventually(lambda: namespace.get("pod", "roost-worker-0"))

    upgrade = (helm, "upgrade", "roost", CHART, "--set", "workers.count=1,workers.storage=1024Gi,workers.storageClass=fast")
    commands = storage_commands(namespace.run(*upgrade))
    assert claim_template(namespace) == ("5Gi", namespace.name)
    for command in commands:
        namespace.shell(command)
    namespace.run(*upgrade)

    assert claim_template(namespace) == ("1Ti", "fast")
    assert namespace.get("pvc", "files-roost-worker-0")["spec"]["resources"]["requests"]["storage"] == "1Ti"
    assert eventually(lambda: namespace.get("pod", "roost-worker-0")["metadata"].get("ownerReferences"))
    assert namespace.get("pod", "roost-worker-0")["metadata"]["uid"] == pod["metadata"]["uid"]
    assert storage_commands(namespace.run(*upgrade)) == []


def test_coordinators_elect_a_leader_with_the_charts_service_account_and_fail_over(namespace, tmp_path, simulated_models):
    namespace.run("helm", "install", "roost", CHART, "--set", "coordinator.replicas=2,gateway.requireKeys=false")
    pod = eventually(lambda: namespace.get("pod", "roost-coordinator-0"))["spec"]
    account = pod["serviceAccountName"]
    (tmp_path / "token").write_text(namespace.run("kubectl", "create", "token", account))
    (tmp_path / "ca.crt").write_text(eventually(lambda: namespace.get("configmap", "kube-root-ca.crt"))["data"]["ca.crt"])
    (tmp_path / "namespace").write_text(namespace.name)
    [lease_setting] = [each for each in pod["containers"][0]["env"] if each["name"].endswith("_LEASE")]
    environment = clean_environment() | {lease_setting["name"]: lease_setting["value"]}
    environment |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(namespace.port)}
    ports = [free_port(), free_port()]
    common = ("--models", str(simulated_models), "--metrics-port", "0")

    def lease():
        return (namespace.get("lease", "roost-coordinator") or {}).get("spec", {})

    def leader_port():
        return int((lease().get("holderIdentity") or ":0").rpartition(":")[2])

    def roost(port, *words):
        return run("roost.cli", *words, "--coordinator", f"127.0.0.1:{port}", environment=clean_environment())

    def schedules(port):
        return roost(port, "schedule", "sim-a").returncode == 0

    with ExitStack() as stack, (tmp_path / "processes.log").open("ab") as log:
        coordinators = {}
        for port in ports:
            command = [sys.executable, "-c", COORDINATOR, tmp_path, "--port", str(port), *common]
            coordinators[port] = stack.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
            stack.callback(coordinators[port].kill)
        flags = ("--port", str(free_port()), "--coordinator-port", str(ports[0]), "--further-coordinators", f"127.0.0.1:{ports[1]}")
        worker = start("roost.worker", *flags, *common, log=log, environment=clean_environment())
        stack.callback(worker.wait)
        stack.callback(worker.kill)
        for port, process in coordinators.items():
            await_port(port, process)

        def sole_leader():
            port = leader_port()
            return port if port and [each for each in ports if schedules(each)] == [port] else None

        first = eventually(sole_leader)
        [second] = set(ports) - {first}
        before = lease()
        coordinators[first].kill()
        eventually(lambda: leader_port() == second and schedules(second))
        assert lease()["acquireTime"] >= before["acquireTime"]
        assert lease()["leaseTransitions"] >= 1
        done = roost(second, "generate", "sim-a", "Once upon a time", "--max-tokens", "4", "--timeout", "300")
        assert done.returncode == 0, done.stderr

        namespace.run("kubectl", "delete", "lease", "roost-coordinator")
        eventually(lambda: leader_port() == second)

    as_account = ("--as", f"system:serviceaccount:{namespace.name}:{account}")
    for action in ("update leases/another", "get secrets"):
        assert namespace.attempt("kubectl", "auth", "can-i", *action.split(), *as_account).stdout.strip() == "no"


def stand_in_for(group, version, kind):
    """Return the definition of an operator's resource, without its schema."""
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
    spec = {"group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind}, "versions": versions}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": spec,
    }


@pytest.mark.parametrize(("section", "workers"), [("Production", ["roost-worker", "roost-worker-h100"]), ("Kustomize", ["roost-worker"])])
@pytest.mark.sweep(1)
def test_the_manuals_commands_install_a_cluster(section, workers, tmp_path):
    page = "deploy/kubernetes.md"
    [(_, fleet)], [(_, commands)] = blocks_of(page, "Add models and GPUs"), blocks_of(page, section)
    (tmp_path / "fleet.yaml").write_text(fleet)
    (tmp_path / "deploy").symlink_to(DOCS.parent / "deploy")
    (tmp_path / "home").mkdir()
    with control_plane(tmp_path / "home") as default:
        monitors = [stand_in_for("monitoring.coreos.com", "v1", kind) for kind in ("PodMonitor", "PrometheusRule")]
        default.create(*monitors, stand_in_for("keda.sh", "v1alpha1", "ScaledObject"), stand_in_for("cert-manager.io", "v1", "Certificate"))
        default.run("kubectl", "wait", "--for=condition=Established", "customresourcedefinitions", "--all")
        default.shell(f"set -e; cd {tmp_path}; PATH=$PATH:{Path(sys.executable).parent}\n{commands}")
        installed = replace(default, name="roost")
        await_admitted_pods(installed)
        assert [each["metadata"]["name"] for each in installed.items("statefulsets")] == ["roost-coordinator", "roost-gateway", *workers]
        secrets = {each["metadata"]["name"] for each in installed.items("secrets")}
        volumes = [volume for pod in installed.items("pods") for volume in pod["spec"].get("volumes", ())]
        assert {volume["secret"]["secretName"] for volume in volumes if "secret" in volume} <= secrets
