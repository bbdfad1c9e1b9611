"""In real pods, rollouts and scaling fail no request.

ROOST_TEST_NODE is a command prefix that runs kubectl and helm against a disposable cluster, such as `env`. The cluster needs a default
storage class, cert-manager's CSI driver with an issuer named roost for every namespace, and Roost's images with the tag `rollouts`.
ROOST_TEST_ROLLOUTS=full selects 60 s streams, 3 coordinators, the chart's default delays, and gossip mode too.
"""

import json
import os
import secrets
import shlex
import subprocess
import time
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from kube_cluster import CHART

NODE = shlex.split(os.environ.get("ROOST_TEST_NODE", ""))
IS_FULL = os.environ.get("ROOST_TEST_ROLLOUTS") == "full"
TAG = "rollouts"
TOKENS_PER_S = 10
STREAM_S = 60 if IS_FULL else 8
WAIT = f"--timeout={HANG_TIMEOUT_S:.0f}s"
MODELS = """
[models.tiny]
engine = "simulated"
source = "published"
size = "140MB"
limits = { context_tokens = 4096, max_tokens = 2048, parallel = 16 }
options = { profile = "8b-h100", tier = "pinned-memory-pcie4", time_scale = 1000 } # just under TOKENS_PER_S
"""
LOAD_THROUGH_FIRST_SIDECAR = """
import asyncio, pathlib, sys
from roost.client import RoostClient
from roost.service.tls import TlsFiles

async def main():
    folder = pathlib.Path("/certificates")
    files = TlsFiles(folder / "tls.crt", folder / "tls.key", authority=folder / "ca.crt")
    async with RoostClient(sys.argv[1], tls=files) as client:
        async for state in client.watch():
            if len(state.workers) == 3:
                break
        print(*(outcome.worker_id for outcome in await client.load_model("tiny", worker_id="roost-worker-1")))

asyncio.run(main())
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not NODE, reason="no Kubernetes node runs pods: ROOST_TEST_NODE is not set"),
]


def succeed(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def wait_until(condition):
    deadline = time.monotonic() + HANG_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(1)


class PodRelease:
    """The chart's release in a namespace of its own, and a pod that sends it requests."""

    def __init__(self):
        self.namespace = f"roost-{secrets.token_hex(4)}"

    def run(self, program, *arguments, given=""):
        return succeed(*NODE, program, "--namespace", self.namespace, *arguments, input=given)

    def install(self, *, has_tls, coordinators):
        small = {"resources": {"requests": {"cpu": "40m", "memory": "64Mi"}}}
        values = {
            "images": {"tag": TAG},
            "models": MODELS,
            "tls": {"enabled": has_tls},
            "networkPolicy": False,  # the load pod calls a sidecar
            "coordinator": small | {"enabled": bool(coordinators), "replicas": coordinators},
            "workers": small,
            "sidecars": small,
            "gateway": small,
        }
        if not IS_FULL:  # quicker, and tolerant of a slow machine
            values["dnsCacheSeconds"] = 0
            values["gateway"] = small | {"preStopSeconds": 10, "env": [{"name": "ROOST_GATEWAY_PATIENCE_S", "value": "300"}]}
        self.run("helm", "install", "roost", CHART, "--create-namespace", "--values=-", "--wait", WAIT, given=json.dumps(values))

    def start_load(self, *, has_tls):
        script = Path(__file__).with_name("rollout_load.py").read_text()
        container = {
            "name": "load",
            "image": f"roost-gossip:{TAG}",
            "resources": {"requests": {"cpu": "100m"}},  # without a request, a busy node starves the pod
            "command": ["python", "-c", script, "roost-gateway", str(STREAM_S * TOKENS_PER_S)],
        }
        spec = {"containers": [container], "restartPolicy": "Never", "terminationGracePeriodSeconds": 0}
        if has_tls:
            asked = {"issuer-name": "roost", "uri-sans": "spiffe://roost/operator/load", "fs-group": "10001"}
            attributes = {f"csi.cert-manager.io/{key}": value for key, value in asked.items()}
            driver = {"driver": "csi.cert-manager.io", "readOnly": True, "volumeAttributes": attributes}
            spec["volumes"] = [{"name": "certificates", "csi": driver}]
            container["volumeMounts"] = [{"name": "certificates", "mountPath": "/certificates"}]
            container["command"].append("/certificates")
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "load"}, "spec": spec}
        self.run("kubectl", "create", "--filename=-", given=json.dumps(pod))
        self.run("kubectl", "wait", "pod/load", "--for=condition=Ready", WAIT)
        wait_until(lambda: (lines := self.reports("clients")) and len(self.reports("started")) == len(lines[0]["clients"]))

    def reports(self, key):
        return [line for line in map(json.loads, self.run("kubectl", "logs", "load").splitlines()) if key in line]

    def stop_load(self):
        self.run("kubectl", "exec", "load", "--", "bash", "-c", "(sleep 1; touch /tmp/stop) >/dev/null 2>&1 &")
        self.run("kubectl", "wait", "pod/load", "--for=jsonpath={.status.phase}=Succeeded", WAIT)
        return self.reports("client")

    def pods(self, selector="app.kubernetes.io/name=roost"):
        listed = json.loads(self.run("kubectl", "get", "pods", "--selector", selector, "--output=json"))
        return {pod["metadata"]["uid"] for pod in listed["items"]}

    def roll(self, kind, component):
        old = self.pods(f"app.kubernetes.io/component={component}")
        assert old
        self.run("kubectl", "rollout", "restart", f"{kind}/roost-{component}")
        self.run("kubectl", "rollout", "status", f"{kind}/roost-{component}", WAIT)
        wait_until(lambda: not old & self.pods())

    def scale(self, workers):
        self.run("helm", "upgrade", "roost", CHART, "--reuse-values", f"--set=workers.count={workers}", "--wait", WAIT)
        wait_until(lambda: len(self.pods("app.kubernetes.io/component=worker")) == workers)


@pytest.fixture
def release():
    release = PodRelease()
    yield release
    print(release.run("kubectl", "get", "pods"))
    release.run("kubectl", "delete", "namespace", release.namespace, "--wait=false", "--ignore-not-found")


MODES = {"plain": (False, 3 if IS_FULL else 1), "tls": (True, 3 if IS_FULL else 1)} | ({"tls-gossip": (True, 0)} if IS_FULL else {})


@pytest.mark.parametrize(("has_tls", "coordinators"), MODES.values(), ids=MODES)
@pytest.mark.sweep(1)
def test_rollouts_and_scaling_fail_no_request(release, has_tls, coordinators):
    release.install(has_tls=has_tls, coordinators=coordinators)
    release.start_load(has_tls=has_tls)

    release.roll("deployment", "gateway")
    if has_tls:
        sidecar = f"roost-worker-0.roost-worker.{release.namespace}.svc.cluster.local:7846"
        assert release.run("kubectl", "exec", "load", "--", "python", "-c", LOAD_THROUGH_FIRST_SIDECAR, sidecar) == "roost-worker-1\n"
    release.roll("statefulset", "worker")
    if coordinators:
        release.roll("statefulset", "coordinator")
    before = release.pods()
    release.scale(1)
    after = release.pods()
    assert (len(before - after), after - before) == (2, set())

    requests = release.stop_load()
    longest_s, pause_s = max(each["seconds"] for each in requests), max(each["pause_s"] for each in requests)
    print(f"{len(requests)} requests; the longest took {longest_s:.0f} s; the longest wait for text was {pause_s:.1f} s")
    assert [(each["client"], each["error"]) for each in requests if each["error"]] == []
    assert len({(each["client"], each["text"]) for each in requests}) == len(release.reports("started")), "a client's texts differ"
    assert longest_s >= STREAM_S
