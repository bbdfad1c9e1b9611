"""The chart's values reach the right containers, and wrong values are rejected by name."""

import base64
import functools
import json
import re
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
import yaml
from kube_cluster import CHART, attempt_offline, missing_programs, render, run_offline

from roost.cli import pod_certificates
from roost.cluster.readiness import pool_of
from roost.gateway.settings import GatewaySettings
from roost.gossip.keys import read_key_file
from roost.infra.auth.callers import Caller, caller_from_certificate, certificate_names
from roost.infra.auth.roles import Role, roles_for
from roost.infra.auth.tenants import read_tenants
from roost.infra.catalogue_file import read_catalogue
from roost.infra.process.rollout import MARK
from roost.infra.rpc.h2.client.channel import client_context
from roost.infra.rpc.server_tls import server_context
from roost.infra.tls import TlsFiles

ABSENT = missing_programs("helm")
RELEASED = Path(__file__).parents[1] / "compat/fixtures/b618f2f7/kubernetes"
EVERY_VALUE = ("--values", Path(__file__).with_name("every_value.yaml"))

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(ABSENT), reason=ABSENT)]


@functools.cache
def objects(*arguments):
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(render(*arguments)) if each}


def pod(component, *arguments):
    return objects(*arguments)["StatefulSet", f"roost-{component}"]["spec"]["template"]["spec"]


def variables(container):
    return {each["name"]: each.get("value") or each["valueFrom"] for each in container["env"]}


def servers(spec):
    """Return the containers that keep running."""
    return spec["containers"] + [each for each in spec.get("initContainers", []) if each.get("restartPolicy") == "Always"]


def volume_at(spec, path, container=None):
    """Return the volume of a mount, or nothing for a StatefulSet's own claim."""
    [name] = [each["name"] for each in (container or spec["containers"][0])["volumeMounts"] if each["mountPath"] == str(path)]
    return next((each for each in spec["volumes"] if each["name"] == name), {})


@pytest.mark.parametrize(("tokens", "required"), [("", "ROOST_GATEWAY_TLS_AUTHORITY"), ("roost-tokens", "ROOST_GATEWAY_TOKENS")])
def test_a_gateway_with_tls_requires_a_certificate_unless_it_has_tokens(tokens, required):
    [gateway] = pod("gateway", "--set", f"tls.enabled=true,gateway.tokens={tokens}")["containers"]
    assert variables(gateway).keys() & {"ROOST_GATEWAY_TLS_AUTHORITY", "ROOST_GATEWAY_TOKENS"} == {required}


@pytest.mark.parametrize("component", ["coordinator", "worker", "gateway"])
@pytest.mark.parametrize("setting", ["tls.enabled=false", "tls.enabled=true", "gateway.metricsTokenSecret=own"])
def test_prometheus_gets_the_token_that_each_process_expects(component, setting):
    arguments = ("--set", f"podMonitors=true,{setting}")
    spec = pod(component, *arguments)
    endpoints = objects(*arguments)["PodMonitor", f"roost-{component}"]["spec"]["podMetricsEndpoints"]
    for container, endpoint in zip(servers(spec), endpoints, strict=True):
        [file] = [Path(value) for name, value in variables(container).items() if name.endswith("_METRICS_TOKEN_FILE")]
        secret = volume_at(spec, file.parent, container)["secret"]
        [key] = [each["key"] for each in secret["items"] if each["path"] == file.name]
        assert endpoint["authorization"]["credentials"] == {"name": secret["secretName"], "key": key}


def signed_certificates(component, folder):
    """Run a pod's init container on the chart's own Secret, and return the TLS files of each role."""
    for name, content in objects()["Secret", "roost-credentials"]["data"].items():
        (folder / name).touch(0o600)
        (folder / name).write_bytes(base64.b64decode(content))
    signer = pod(component)["initContainers"][0]
    roles = [Role(each) for each in signer["args"] if not each.startswith("--")]
    for role in roles:
        (folder / role.value).mkdir()
    arguments = [each.replace("$(POD_NAME)", f"roost-{component}-7").replace("$(POD_IP)", "10.0.0.7") for each in signer["args"]]
    pod_certificates.main([*arguments, f"--authority={folder}", f"--into={folder}"])
    return {role: TlsFiles(*(folder / role.value / name for name in ("tls.crt", "tls.key", "ca.crt"))) for role in roles}


def test_the_charts_own_ca_gives_each_pod_certificates_for_its_roles_name_and_address(tmp_path):
    files = signed_certificates("worker", tmp_path)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_context(files[Role.WORKER]).wrap_bio(to_server, to_client, server_side=True)
    client = client_context(files[Role.SIDECAR]).wrap_bio(to_client, to_server, server_hostname="10.0.0.7")
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    peers = [caller_from_certificate(certificate_names(side.getpeercert()), "roost") for side in (client, server)]
    assert peers == [Caller(Role.WORKER, "roost-worker-7"), Caller(Role.SIDECAR, "roost-worker-7")]
    assert read_key_file(tmp_path / "gossip.keys")


@pytest.mark.parametrize("component", ["coordinator", "worker", "gateway"])
def test_no_running_container_can_read_the_key_of_the_ca(component):
    spec = pod(component)
    for container in servers(spec):
        for mount in container["volumeMounts"]:
            secret = volume_at(spec, mount["mountPath"], container).get("secret")
            assert secret is None or "authority.key" not in [each["key"] for each in secret["items"]]


@pytest.mark.parametrize(("setting", "is_required"), [("true", True), ("null", True), ("false", False)])
def test_a_gateway_requires_keys_unless_the_user_declines(setting, is_required):
    [gateway] = pod("gateway", "--set", f"gateway.requireKeys={setting}")["containers"]
    assert variables(gateway)["ROOST_GATEWAY_REQUIRE_KEYS"] == str(is_required).lower()


def test_a_gateways_spool_is_on_a_volume_that_outlasts_its_pod():
    workload = objects()["StatefulSet", "roost-gateway"]["spec"]
    [claim], [gateway] = workload["volumeClaimTemplates"], workload["template"]["spec"]["containers"]
    spool = f"{variables(gateway)['ROOST_GATEWAY_STATE_DIR']}/spool"
    assert {"name": claim["metadata"]["name"], "mountPath": spool} in gateway["volumeMounts"]


def test_secrets_reach_the_worker_and_no_other_container():
    assert [render(*EVERY_VALUE).count(name) for name in ("HF_TOKEN", "provider-keys")] == [2, 2]  # once in each pool
    [worker] = pod("worker", *EVERY_VALUE)["containers"]
    assert variables(worker)["HF_TOKEN"] == {"secretKeyRef": {"name": "hub", "key": "token"}}
    assert worker["envFrom"] == [{"secretRef": {"name": "provider-keys"}}]


@pytest.mark.parametrize("component", ["coordinator", "worker", "gateway"])
def test_every_pod_has_the_pull_secrets_and_defines_each_variable_once_before_its_use(component):
    spec = pod(component, *EVERY_VALUE)
    assert spec["imagePullSecrets"] == [{"name": "registry"}]
    for container in spec["containers"] + spec.get("initContainers", []):
        defined = set()
        for each in container["env"]:
            assert each["name"] not in defined
            assert set(re.findall(r"\$\((\w+)\)", each.get("value", ""))) <= defined
            defined.add(each["name"])


def test_a_variable_replaces_the_charts_own():
    assert variables(pod("worker", *EVERY_VALUE)["containers"][0])["ROOST_WORKER_SLOTS"] == "16"


def test_a_worker_for_command_engines_gets_its_image_runtime_class_and_writable_folders():
    spec = pod("worker", *EVERY_VALUE)
    assert spec["containers"][0]["image"].startswith("registry.example.com/servers@sha256:")
    assert spec["initContainers"][-1]["image"] == "registry.example.com/team/roost-gossip:1"
    assert spec["runtimeClassName"] == "nvidia"
    assert volume_at(spec, "/dev/shm")["emptyDir"] == {"medium": "Memory", "sizeLimit": "1Gi"}  # noqa: S108 - in the pod
    assert volume_at(spec, "/tmp")["emptyDir"] == {"sizeLimit": "1Gi"}  # noqa: S108 - in the pod
    assert volume_at(spec, "/shared")["persistentVolumeClaim"] == {"claimName": "shared"}
    assert {"name": "files", "mountPath": variables(spec["containers"][0])["HOME"]} in spec["containers"][0]["volumeMounts"]


@pytest.mark.parametrize("preset", sorted((CHART.parent / "values").glob("*.yaml")), ids=lambda path: path.stem)
def test_a_preset_has_a_valid_catalogue(preset, tmp_path):
    (tmp_path / "models.toml").write_text(objects("--values", preset)["ConfigMap", "roost-models"]["data"]["models.toml"])
    assert read_catalogue(tmp_path / "models.toml", "").names


@pytest.mark.parametrize("component", ["coordinator", "gateway", "worker"])
def test_the_tenants_file_is_where_its_reader_looks(component, tmp_path):
    spec = pod(component, *EVERY_VALUE)
    file = Path(variables(spec["containers"][0])[f"ROOST_{component.upper()}_TENANTS"])
    config_map = objects(*EVERY_VALUE)["ConfigMap", volume_at(spec, file.parent)["configMap"]["name"]]
    (tmp_path / file.name).write_text(config_map["data"][file.name])
    assert read_tenants(tmp_path / file.name)["research"].weight == 3


def test_the_gateways_certificate_names_the_ingress_hosts_and_the_ingress_uses_https():
    ingress = objects(*EVERY_VALUE)["Ingress", "roost-gateway"]
    hosts = [rule["host"] for rule in ingress["spec"]["rules"]]
    assert hosts == ingress["spec"]["tls"][0]["hosts"] == ["llm.example.com", "*.llm.example.com"]
    assert ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/backend-protocol"] == "HTTPS"
    names = volume_at(pod("gateway", *EVERY_VALUE), "/certificates")["csi"]["volumeAttributes"]["csi.cert-manager.io/dns-names"]
    assert {*hosts, "grpc.example.com", "roost-gateway.roost.svc.cluster.local"} <= set(names.split(","))


@pytest.mark.parametrize(("arguments", "seconds"), [((), 5), (EVERY_VALUE, 20), (("--set", "gateway.preStopSeconds=0"), 0)])
def test_a_gateway_has_time_to_drain_after_its_pre_stop_delay(arguments, seconds):
    spec = pod("gateway", *arguments)
    assert spec["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][-1].endswith(f'/{MARK}"; sleep {seconds}')
    assert spec["terminationGracePeriodSeconds"] > seconds + float(variables(spec["containers"][0])["ROOST_GATEWAY_DRAIN_TIMEOUT_S"])


@pytest.mark.parametrize(
    ("arguments", "seconds"),
    [
        ((), GatewaySettings().drain_timeout_s),
        (("--set", "gateway.drainSeconds=null"), GatewaySettings().drain_timeout_s),
        (("--set", "gateway.drainSeconds=0"), 0),
        (("--set-string", "gateway.drainSeconds=4000"), 4000),
        (("--set-string", "gateway.env[0].name=ROOST_GATEWAY_DRAIN_TIMEOUT_S,gateway.env[0].value=7200.5"), 7200.5),
    ],
)
def test_a_gateways_grace_period_follows_its_drain_timeout(arguments, seconds):
    spec = pod("gateway", *arguments)
    assert float(variables(spec["containers"][0])["ROOST_GATEWAY_DRAIN_TIMEOUT_S"]) == seconds
    assert seconds + 35 < spec["terminationGracePeriodSeconds"] < seconds + 60


@pytest.mark.parametrize(
    ("value", "variable", "seconds"), [("", None, 1200), ("null", None, 1200), ("0", "0", 0), ("120.5", "120.5", 120.5)]
)
def test_a_workers_grace_period_covers_the_answers_that_cannot_move(value, variable, seconds):
    spec = pod("worker", "--set", f"workers.drainSeconds={value}")
    assert variables(spec["containers"][0]).get("ROOST_WORKER_DRAIN_TIMEOUT_S") == variable
    assert 2 * seconds + 300 < spec["terminationGracePeriodSeconds"] < 2 * seconds + 360


@pytest.mark.parametrize("count", [1, 2, 5])
def test_the_number_of_workers_changes_no_pod(count):
    for component in ("coordinator", "worker", "gateway"):
        assert pod(component, "--set", f"workers.count={count}") == pod(component)


def test_only_the_sidecars_certificate_may_command_other_workers():
    spec = pod("worker", *EVERY_VALUE)

    def role(container):
        uri = volume_at(spec, "/certificates", container)["csi"]["volumeAttributes"]["csi.cert-manager.io/uri-sans"]
        return Role(uri.split("/")[-2])

    assert role(spec["initContainers"][-1]) in roles_for("/roost.v1.Gossip/CommandWorker")
    assert role(spec["containers"][0]) is Role.WORKER


def test_without_cert_manager_a_worker_pod_advertises_its_address_which_no_dns_cache_can_outdate():
    spec = pod("worker")
    assert variables(spec["containers"][0])["ROOST_WORKER_ADVERTISE"] == "$(POD_IP)"
    assert variables(spec["initContainers"][-1])["ROOST_GOSSIP_GRPC_ADVERTISE"] == "$(POD_IP)"


@pytest.mark.parametrize(("setting", "seconds"), [("null", 30), ("0", 0), ("60", 60)])
def test_a_rollout_waits_for_dns_caches_after_each_pod(setting, seconds):
    for name in ("roost-worker", "roost-coordinator"):
        assert objects("--set", f"dnsCacheSeconds={setting}")["StatefulSet", name]["spec"]["minReadySeconds"] == seconds


def warnings(*arguments):
    printed = run_offline("helm", "install", "roost", CHART, "--dry-run=client", *arguments)
    return [line for line in printed.splitlines() if line.startswith("WARNING")]


def maps_in(schema, definitions, path=""):
    """Yield the path and keys of every map with fixed keys."""
    schema = definitions[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
    if "properties" in schema:
        yield path, schema["properties"].keys()
        for key, inner in schema["properties"].items():
            yield from maps_in(inner, definitions, f"{path}{key}.")


def test_an_unknown_key_at_any_level_renders_with_a_warning_that_lists_the_known_keys():
    schema = json.loads((CHART / "values.schema.json").read_text())
    maps = dict(maps_in(schema, schema["definitions"]))
    found = warnings("--set", ",".join(f"{path}extra.inner=1" for path in maps))
    assert len(found) == len(maps)
    for path, keys in maps.items():
        [line] = [line for line in found if f" {path}extra." in line]
        assert set(re.findall(r"\w+", line.rpartition(":")[2])) == keys


def test_known_keys_cause_no_warning():
    assert not warnings(*EVERY_VALUE, "--set", "global.team=ml,workers.resources.limits.cpu=4")


@pytest.mark.parametrize("component", ["coordinator", "worker", "gateway"])
def test_a_pod_monitor_scrapes_every_container(component):
    monitored = ("--set", "podMonitors=true")
    scraped = [each["port"] for each in objects(*monitored)["PodMonitor", f"roost-{component}"]["spec"]["podMetricsEndpoints"]]
    spec = pod(component, *monitored)
    for container in servers(spec):
        assert len([port for port in container["ports"] if port["name"] in scraped]) == 1


@pytest.mark.parametrize("values", [RELEASED / "chart/values.yaml", *sorted(RELEASED.glob("values/*.yaml"))], ids=lambda path: path.stem)
def test_the_values_of_the_previous_release_are_accepted(values):
    keys = "false" if values.stem == "without-coordinator" else "true"  # that has no database
    assert ("StatefulSet", "roost-worker") in objects("--values", values, "--set", f"images.tag=1,gateway.requireKeys={keys}")


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ("workers.count=many", "count"),
        ("workers.count=-1", "count"),
        ("workers.storage=50GB", "storage"),
        ("gateway.drainSeconds=10m", "drainSeconds"),
        ("workers.env[0].name=A,workers.env[0].value=1", "value"),
        ("workers.env[0].name=TWICE,workers.env[1].name=TWICE", "TWICE"),
        ("images.registry=registry.example.com", "registry"),
        ("gateway.service=loadbalancer", "service"),
        ("coordinator.enabled=false", "gateway.requireKeys"),
        ("ingress.hosts={https://llm.example.com}", "hosts"),
        ("ingress.tlsSecret=llm-tls", "ingress.hosts"),
        ("tls.enabled=yes", "enabled"),
        ("models=[models.a", "TOML"),
        ("workers.autoscaling.maxCount=2", "maxCount"),
        ("pools.A100.count=1", "A100"),
        ("pools.gpu.count=many", "count"),
        ("pools.gpu.count=0,pools.gpu.autoscaling.maxCount=2", "count"),
        ("coordinator.replicas=3", "databaseSecret"),
        ("ingress.hosts={a.example.com},ingress.grpcHosts={a.example.com}", "grpcHosts"),
        ("workers.resources.requests.memory=16Gi", "limits.memory"),
        ("workers.resources.limits.cpu=1500m", "requests.cpu"),
        ("pools.big.resources.limits.memory=8GB", "8GB"),
        ("models=models.a.preset = 'sglang'", "limits.memory"),
        ("gateway.resources.limits.memory=200M", "gateway.resources"),
        ("pools.big.resources.requests.memory=2Gi,pools.big.resources.limits.memory=1Gi", "pools.big.resources"),
        ("workers.resources.limits.nvidia\\.com/gpu=1,models=models.a.preset = 'vllm'", "limits.memory"),
    ],
)
def test_a_wrong_value_is_rejected_by_name(setting, named):
    done = attempt_offline("helm", "template", "roost", CHART, "--set", setting)
    assert done.returncode != 0
    assert named in done.stderr


@pytest.mark.parametrize("count", [0, 1])
def test_the_default_memory_is_accepted_if_another_pool_can_run_vllm(count):
    small = rf"workers.count={count},workers.resources.limits.nvidia\.com/gpu=1,models=models.a.preset = 'vllm'"
    large = r"pools.big.resources.limits.memory=64Gi,pools.big.resources.limits.nvidia\.com/gpu=1"
    assert ("StatefulSet", "roost-worker-big") in objects("--set", f"{small},{large}")


def test_a_pool_takes_what_it_lacks_from_workers_and_restarts_no_other_pod():
    spec = pod("worker-large", *EVERY_VALUE)
    [worker] = spec["containers"]
    assert (spec["nodeSelector"], worker["resources"]["limits"]["nvidia.com/gpu"]) == ({"pool": "gpu"}, 4)
    assert variables(worker)["ROOST_WORKER_ADVERTISE"] == "$(POD_NAME).roost-worker-large.roost.svc.cluster.local"
    assert ("Service", "roost-worker-large") in objects(*EVERY_VALUE)
    for component in ("coordinator", "worker", "gateway"):
        assert pod(component, "--set", "pools.gpu.count=2") == pod(component)
    assert "pools.gpu.cont" in warnings("--set", "pools.gpu.cont=2")[0]


def test_without_default_workers_the_sidecars_of_the_pools_are_listed():
    [gateway] = pod("gateway", "--set", "workers.count=0,pools.gpu.count=2")["containers"]
    assert "/roost-worker-gpu-0.roost-worker-gpu." in variables(gateway)["ROOST_GATEWAY_CLUSTER"]


def test_an_autoscaled_pool_follows_its_own_metric():
    rendered = objects("--set", "pools.gpu.count=2,pools.gpu.autoscaling.maxCount=5")
    scaled = rendered["ScaledObject", "roost-worker-gpu"]["spec"]
    assert (scaled["minReplicaCount"], scaled["maxReplicaCount"]) == (2, 5)
    assert f'pool="{pool_of("roost-worker-gpu-0")}"' in scaled["triggers"][0]["metadata"]["query"]
    assert "replicas" not in rendered["StatefulSet", "roost-worker-gpu"]["spec"]
    assert ("ScaledObject", "roost-worker") not in rendered


@pytest.mark.parametrize(
    ("setting", "threads"),
    [("count=3", "2"), ("threads=0", "0"), ("threads=3", "3"), ("resources.requests.cpu=500m", "1"), ("resources.limits.cpu=7.5", "7")],
)
def test_threads_follow_the_cpus(setting, threads):
    assert variables(pod("worker", "--set", f"workers.{setting}")["containers"][0])["ROOST_WORKER_THREADS"] == threads


@pytest.mark.parametrize(("key", "component"), [("coordinator", "coordinator"), ("workers", "worker"), ("gateway", "gateway")])
def test_every_service_takes_the_usual_pod_settings(key, component):
    placement = {
        "nodeSelector": {"zone": "a"},
        "tolerations": [{"operator": "Exists"}],
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone"}]}},
        "topologySpreadConstraints": [{"maxSkew": 2, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
        "priorityClassName": "high",
        "serviceAccountName": "own",
    }
    metadata = {"podLabels": {"team": "ml", "app.kubernetes.io/name": "other"}, "podAnnotations": {"note": "1"}}
    values = [f"--set-json={key}.{name}={json.dumps(value)}" for name, value in (placement | metadata).items()]
    rendered = objects(*values, "--set", "coordinator.replicas=2,coordinator.databaseSecret=own,podSecurityContext.runAsNonRoot=true")
    template = rendered["StatefulSet", f"roost-{component}"]["spec"]["template"]
    assert {name: template["spec"][name] for name in placement} == placement
    assert {("team", "ml"), ("app.kubernetes.io/name", "roost")} <= template["metadata"]["labels"].items()
    assert template["metadata"]["annotations"] == {"note": "1", "kubectl.kubernetes.io/default-container": component}
    assert "runAsUser" not in template["spec"]["securityContext"]


def test_with_an_existing_secret_two_renderings_are_equal():
    arguments = ("--set", "credentialsSecret=own,podMonitors=true")
    assert render(*arguments) == render(*arguments)
    assert "roost-credentials" not in render(*arguments)


def test_grpc_gets_an_ingress_or_a_route():
    ingress = objects(*EVERY_VALUE)["Ingress", "roost-gateway-grpc"]
    assert ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/backend-protocol"] == "GRPCS"
    assert ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"] == {"name": "grpc"}
    routed = objects(*EVERY_VALUE, "--set", "ingress.parentRefs[0].name=public")
    assert routed["GRPCRoute", "roost-gateway"]["spec"]["rules"] == [{"backendRefs": [{"name": "roost-gateway", "port": 9080}]}]
    assert {kind for kind, _ in routed} & {"Ingress", "HTTPRoute"} == {"HTTPRoute"}


def test_the_chart_has_the_rules_and_dashboards_of_compose():
    rendered, deploy = objects("--values", CHART.parent / "values/production.yaml"), CHART.parents[1]
    groups = [group for file in sorted(deploy.glob("prometheus/rules/*.yml")) for group in yaml.safe_load(file.read_text())["groups"]]
    assert rendered["PrometheusRule", "roost"]["spec"]["groups"] == groups
    dashboards = {f"roost-{file.name}": json.loads(file.read_text()) for file in deploy.glob("grafana/dashboards/*.json")}
    assert {name: json.loads(text) for name, text in rendered["ConfigMap", "roost-dashboards"]["data"].items()} == dashboards
