"""The Helm chart and kubectl manifests render, validate strictly, and use settings that Roost's processes accept.

No API server is involved; test_chart_on_api_server.py uses one.
"""

import functools
import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import pytest
import yaml
from kube_cluster import missing_programs, render, run_offline

from roost.coordinator.settings import CoordinatorSettings
from roost.gateway.settings import GatewaySettings
from roost.gossip.settings import GossipSettings
from roost.infra.settings import ServiceSettings
from roost.worker.settings import WorkerSettings

ROOT = Path(__file__).parents[2]
KUBERNETES = ROOT / "deploy" / "kubernetes"
VALIDATORS = (
    "kubernetes-validate==1.37.0",
    "cloudcoil.models.cert_manager==1.17.1.0",
    "cloudcoil.models.keda==2.16.1.0",
    "cloudcoil.models.prometheus_operator==0.80.1.0",
)
SETTINGS: dict[str, type[ServiceSettings]] = {
    "coordinator": CoordinatorSettings,
    "worker": WorkerSettings,
    "sidecar": GossipSettings,
    "gateway": GatewaySettings,
}
CUSTOM_KINDS = {
    "PodMonitor": "prometheus_operator.v1",
    "PrometheusRule": "prometheus_operator.v1",
    "Certificate": "cert_manager.v1",
    "ScaledObject": "keda.v1alpha1",
}  # the module with each kind's schema
WITHOUT_MODELS = {"InferencePool", "HTTPRoute"}  # no package has those of the Gateway API
CHECK_CUSTOM_RESOURCES = """
import importlib, json, sys
for module, manifest in json.load(sys.stdin):
    kind = getattr(importlib.import_module(f"cloudcoil.models.{module}"), manifest["kind"])
    known = kind.model_validate(manifest).model_dump(by_alias=True, exclude_unset=True, mode="json")
    assert known == manifest, f"{manifest['kind']} has only {known} of {manifest}"
"""
ABSENT = missing_programs("helm", "kubectl")
Manifest = dict[str, Any]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("kubernetes"),  # whose tools are fetched once
    pytest.mark.skipif(bool(ABSENT), reason=ABSENT),
]


@dataclass(frozen=True)
class Tools:
    folder: Path

    def validate(self, rendered: str) -> None:
        """Validate strictly: a field that Kubernetes does not know is an error."""
        (self.folder / "rendered.yaml").write_text(rendered)
        check = "from kubernetes_validate.__main__ import main; import sys; sys.exit(main())"
        self._python(check, "--strict", "--quiet", str(self.folder / "rendered.yaml"))

    def validate_custom_resources(self, resources: list[Manifest]) -> None:
        """Validate custom resources against models generated from their definitions. An unknown field is an error here too."""
        self._python(CHECK_CUSTOM_RESOURCES, given=json.dumps([(CUSTOM_KINDS[each["kind"]], each) for each in resources]))

    def _python(self, code: str, *arguments: str, given: str = "") -> None:
        command, environment = [sys.executable, "-c", code, *arguments], {"PYTHONPATH": str(self.folder / "python")}
        done = subprocess.run(command, env=environment, input=given, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def tools(tmp_path_factory: pytest.TempPathFactory) -> Tools:
    folder = tmp_path_factory.mktemp("kubernetes")
    install: list[str | Path] = [ROOT / "scripts/install.sh", Path(sys.executable).parents[1], "--target", folder / "python", *VALIDATORS]
    subprocess.run(install, check=True)
    return Tools(folder)


EVERY_VALUE = "../../tests/kubernetes/every_value.yaml"
OVERLAYS = sorted(f"overlays/{path.name}" for path in (KUBERNETES / "overlays").iterdir())
RENDERINGS = ["base", *OVERLAYS, *(f"values/{path.name}" for path in sorted((KUBERNETES / "values").glob("*.yaml"))), EVERY_VALUE]


@functools.cache
def rendering(which: str) -> str:
    if which.endswith(".yaml"):
        return render("--values", str(KUBERNETES / which))
    return run_offline("kubectl", "kustomize", str(KUBERNETES / which))


def manifests(rendered: str) -> list[Manifest]:
    return [cast("Manifest", each) for each in yaml.load_all(rendered, yaml.CSafeLoader) if each]


def containers(manifest: Manifest) -> Iterator[Manifest]:
    """Yield the containers that keep running."""
    pod = manifest["spec"]["template"]["spec"]
    yield from (each for each in pod.get("initContainers", ()) if each.get("restartPolicy") == "Always")
    yield from pod["containers"]


def workloads(rendered: str) -> list[Manifest]:
    found = [each for each in manifests(rendered) if each["kind"] == "StatefulSet"]
    assert len(found) >= 2
    return found


def test_the_kubectl_manifests_are_up_to_date_with_the_chart() -> None:
    subprocess.run([sys.executable, ROOT / "scripts/generate_kubernetes.py", "--check"], check=True)


def test_the_kubectl_manifests_hold_no_secret() -> None:
    assert "Secret" not in {each["kind"] for each in manifests(rendering("base"))}


@pytest.mark.sweep(0)
def test_every_object_is_valid_for_kubernetes(tools: Tools) -> None:
    each_once = {json.dumps(each): each for which in RENDERINGS for each in manifests(rendering(which))}
    rendered = list(each_once.values())
    tools.validate(yaml.safe_dump_all(each for each in rendered if each["kind"] not in CUSTOM_KINDS.keys() | WITHOUT_MODELS))
    tools.validate_custom_resources([each for each in rendered if each["kind"] in CUSTOM_KINDS])


@pytest.mark.parametrize("which", RENDERINGS)
def test_every_pod_is_unprivileged_has_limits_and_probes_and_survives_node_maintenance(which: str) -> None:
    rendered = rendering(which)
    budgets = [each["spec"]["selector"] for each in manifests(rendered) if each["kind"] == "PodDisruptionBudget"]
    for workload in workloads(rendered):
        pod = workload["spec"]["template"]["spec"]
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert pod["automountServiceAccountToken"] is False
        assert pod["enableServiceLinks"] is False, "a Service named roost-coordinator would set ROOST_COORDINATOR_PORT"
        for container in containers(workload):
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }
            assert container["resources"]["limits"]["memory"]
            assert {"startupProbe", "livenessProbe", "readinessProbe"} <= container.keys()
        if "coordinator" not in workload["metadata"]["name"]:  # there is one, and sidecars decide while it is away
            assert sum(selects(each, workload["spec"]["template"]["metadata"]["labels"]) for each in budgets) == 1


def selects(selector: Manifest, labels: dict[str, str]) -> bool:
    has_labels: bool = selector["matchLabels"].items() <= labels.items()
    return has_labels and all(labels[each["key"]] in each["values"] for each in selector.get("matchExpressions", ()))


@pytest.mark.parametrize("which", RENDERINGS)
def test_every_process_has_valid_settings_and_authenticates_its_callers(which: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for workload in workloads(rendering(which)):
        for container in containers(workload):
            kind = SETTINGS.get(container["name"])
            if kind is None:
                assert container["name"] == "server", "of a model, and none of ours"
                continue
            env = {each["name"]: each["value"] for each in container["env"] if "value" in each}
            known = {f"{kind.model_config['env_prefix']}{name}".upper() for name in kind.model_fields}
            assert {name for name in env if name.startswith("ROOST_")} <= known
            with monkeypatch.context() as patched:
                for name, value in env.items():
                    patched.setenv(name, value.replace("$(POD_IP)", "10.0.0.7").replace("$(POD_NAME)", "roost-worker-1"))
                settings = kind()
            assert not settings.insecure
            assert settings.access.authenticates or (which, container["name"]) == ("overlays/model-servers", "gateway")
            assert settings.metrics_token_file
            assert not isinstance(settings, GossipSettings) or settings.key_file


@pytest.mark.parametrize("which", RENDERINGS)
def test_prometheus_uses_tls_where_the_metrics_do(which: str) -> None:
    rendered = rendering(which)
    with_tls = set()
    for workload in workloads(rendered):
        for container in containers(workload):
            names = {each["name"].partition("_")[2].partition("_")[2] for each in container["env"]}
            with_tls.add("METRICS_TLS" in names)
    certificates = {each["spec"]["secretName"] for each in manifests(rendered) if each["kind"] == "Certificate"}
    for monitor in (each for each in manifests(rendered) if each["kind"] == "PodMonitor"):
        for endpoint in monitor["spec"]["podMetricsEndpoints"]:
            assert with_tls == {endpoint.get("scheme") == "https"}
            if with_tls == {True}:
                assert {endpoint["tlsConfig"]["ca"]["secret"]["name"]} == certificates


@pytest.mark.parametrize("has_coordinator", [True, False])
def test_a_changed_catalogue_changes_pods_only_without_a_coordinator(*, has_coordinator: bool) -> None:
    mode = f"coordinator.enabled={json.dumps(has_coordinator)},gateway.requireKeys=false"

    def pods(*values: str) -> list[object]:
        return [each["spec"]["template"] for each in workloads(render("--set", mode, *values))]

    assert (pods() == pods("--set", "models=[models.other]")) == has_coordinator


def test_an_inference_pool_uses_the_gateway_as_picker_and_selects_the_worker_pods() -> None:
    rendered = manifests(rendering("overlays/model-servers"))

    def named(kind: str, name: str) -> Manifest:
        return next(each for each in rendered if (each["kind"], each["metadata"]["name"]) == (kind, name))

    pool = named("InferencePool", "roost")["spec"]
    picker = named("Service", pool["endpointPickerRef"]["name"])["spec"]
    assert pool["endpointPickerRef"]["port"]["number"] in {port["port"] for port in picker["ports"]}
    pod = named("StatefulSet", "roost-worker")["spec"]["template"]
    assert pool["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    server = next(each for each in pod["spec"]["containers"] if each["name"] == "server")
    assert pool["targetPorts"] == [{"number": port["containerPort"]} for port in server["ports"]]
    [rule] = named("HTTPRoute", "roost")["spec"]["rules"]
    assert [each["name"] for each in rule["backendRefs"]] == ["roost"]
