"""In real pods, rollouts and scaling fail no request.

ROOST_TEST_NODE is a command prefix that runs kubectl and helm against a disposable cluster, such as `env`. The cluster needs a default
storage class, cert-manager's CSI driver with an issuer named roost for every namespace, and Roost's images with the tag `rollouts`.
The manual's test also needs Docker here, and `ctr` on the node.
ROOST_TEST_ROLLOUTS=full selects 60 s streams and loads, 3 coordinators, the chart's default delays, and gossip mode too.
"""

import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from kube_cluster import CHART
from manual_pages import DOCS, blocks_of
from postgres import INITDB, NEEDS_POSTGRES

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.model_files.store.model_store import ModelStore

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
from roost.infra.tls import TlsFiles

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


def calls_of_a_stranger(image):
    """Return what a pod without credentials gets from each port of the release. The node enforces no NetworkPolicy."""
    kubectl = (*NODE, "kubectl", "--namespace", "roost")
    pods = json.loads(succeed(*kubectl, "get", "pods", "--output=json"))["items"]
    targets = [f"{pod['metadata']['labels']['app.kubernetes.io/component']}={pod['status']['podIP']}" for pod in pods]
    script = Path(__file__).with_name("stranger.py").read_text()
    succeed(*kubectl, "run", "stranger", f"--image={image}", "--restart=Never", "--command", "--", "python", "-c", script, *targets)
    succeed(*kubectl, "wait", "pod/stranger", "--for=jsonpath={.status.phase}=Succeeded", WAIT)
    return json.loads(succeed(*kubectl, "logs", "stranger").splitlines()[-1])


@pytest.mark.sweep(0)
def test_the_manual_leads_from_a_clone_to_a_first_key_and_lets_no_stranger_in():
    """An import into the node stands in for the push to a registry. It runs first, since it takes most of a small node's CPUs."""
    page = "deploy/kubernetes.md"
    [(_, build)], [(_, install)] = blocks_of(page, "Build the images"), blocks_of(page, "Install, and make a key")
    [for_small_clusters] = re.findall("On a smaller cluster, add `(.+?)`", (DOCS / page).read_text())
    images = re.findall(r"--tag (\S+)", build)
    with ExitStack() as cleanup:
        cleanup.callback(succeed, "docker", "image", "rm", "--force", *images)
        succeed("bash", "-ec", build, cwd=DOCS.parent)
        succeed("bash", "-o", "pipefail", "-c", f"docker save {shlex.join(images)} | {shlex.join(NODE)} ctr images import -")
        cleanup.callback(succeed, *NODE, "kubectl", "delete", "namespace", "roost", "--ignore-not-found")
        install = install.replace("helm install", f"helm install {for_small_clusters} {WAIT}")
        without_key = "curl --silent --output /dev/null --write-out '\\n%{http_code}' http://127.0.0.1:8080/v1/models"
        printed = succeed(*NODE, "bash", "-ec", f"trap 'kill $!' EXIT\n{install}{without_key}", cwd=DOCS.parent)
        outcomes = calls_of_a_stranger(images[0])
    assert len(outcomes) == 12
    assert {call: got for call, got in outcomes.items() if got not in (401, 403, "UNAVAILABLE", "UNAUTHENTICATED")} == {}
    assert '"qwen-small"' in printed
    assert printed.splitlines()[-1] == "401"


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
            "gateway": small | {"requireKeys": False},
        }
        if not IS_FULL:  # quicker, and tolerant of a slow machine
            values["dnsCacheSeconds"] = 0
            values["gateway"] |= {"preStopSeconds": 10, "env": [{"name": "ROOST_GATEWAY_PATIENCE_S", "value": "300"}]}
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

    release.roll("statefulset", "gateway")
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


FLEET_MODELS = """
[models.real]
source = "path:/files/real.gguf"
workers = ["roost-worker-0"]

[models.slow]
command = ["sh", "-c", "sleep START_S; test $1$BROKEN = good && PYTHONPATH=/files exec python /files/chatty_server.py $0", "{port}", "good"]
size = "100MB"
min_copies = 2
workers = ["roost-worker-gpu-*"]
""".replace("START_S", "60" if IS_FULL else "4")


class Fleet(PodRelease):
    """Two pools, PostgreSQL on the node, keys, a real model, and a stand-in that starts slowly."""

    def __init__(self, files, has_tls):
        super().__init__()
        self.files, self.has_tls, self.key, self.answers = files, has_tls, "", []
        small = {"resources": {"requests": {"cpu": "40m", "memory": "64Mi"}}}
        mounts = {"volumes": [{"name": "own", "hostPath": {"path": str(files)}}], "volumeMounts": [{"name": "own", "mountPath": "/files"}]}
        self.values = {
            "images": {"tag": TAG},
            "models": FLEET_MODELS,
            "tls": {"enabled": has_tls},
            "dnsCacheSeconds": 30 if IS_FULL else 0,
            "coordinator": small | {"replicas": 3 if IS_FULL else 2, "databaseSecret": "database"},
            "workers": small | mounts | {"count": 1},
            "pools": {"gpu": {"count": 2}},
            "sidecars": small,
            "gateway": small | {"preStopSeconds": 10},
        }

    def database(self, action):
        as_nobody = (*NODE, "setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "--chdir=/")
        program, data = Path(INITDB).with_name("pg_ctl"), self.files / "database/data"
        if action == "start" and not data.exists():
            data.parent.mkdir()
            shutil.chown(data.parent, "nobody")
            succeed(*as_nobody, INITDB, "--pgdata", data, "--username=roost", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
            (data / "pg_hba.conf").write_text("host all roost 0.0.0.0/0 trust\n")
        options = f"-h {self.field('nodes', '.items[0].status.addresses[0].address')} -k ''"
        subprocess.run([*as_nobody, program, action, "-D", data, "-o", options, "-l", data / "log"], capture_output=True, check=False)

    def field(self, what, path):
        return self.run("kubectl", "get", what, f"--output=jsonpath={{{path}}}")

    def apply(self, *flags):
        return self.run("helm", "upgrade", "--install", "roost", CHART, "--values=-", *flags, given=json.dumps(self.values))

    def set_up(self):
        self.database("start")
        self.run("kubectl", "create", "namespace", self.namespace)
        url = f"postgresql://roost@{self.field('nodes', '.items[0].status.addresses[0].address')}/postgres"
        self.run("kubectl", "create", "secret", "generic", "database", f"--from-literal=url={url}")
        [line] = [line for line in self.apply("--wait", WAIT).splitlines() if "KEY=" in line]
        wait_until(lambda: self.roost("database", "status", check=False))
        self.key = succeed(*NODE, "bash", "-c", f'{line}; printf %s "$KEY"')
        self.gateway = self.field("service/roost-gateway", ".spec.clusterIP")

    def roost(self, *words, check=True):
        command = ("kubectl", "--namespace", self.namespace, "exec", "roost-coordinator-1", "--", "/operator/roost", *words)
        done = subprocess.run([*NODE, *command], capture_output=True, text=True, check=False)
        assert not (check and done.returncode), done.stderr
        return done.stdout

    def workers(self):
        return {each["node_id"]: each for each in json.loads(self.roost("state", "--json", check=False) or '{"workers": []}')["workers"]}

    def has_replicas(self):
        return sum("slow" in each["loaded_models"] for each in self.workers().values() if each["liveness"] == "live") == 2

    def chat(self, model):
        """Return the scheduler's action, or else the response."""
        body = json.dumps({"model": model, "stream": True, "max_tokens": 2, "messages": [{"role": "user", "content": "Hi"}]})
        url = f"{'https' if self.has_tls else 'http'}://{self.gateway}:8080/v1/chat/completions"
        command = ["curl", "-sSik", "--noproxy", "*", "--header", f"Authorization: Bearer {self.key}", "--data", body, url]
        done = subprocess.run([*NODE, *command], capture_output=True, text=True, check=False)
        action = re.search(r"x-roost-action: (\w+)", done.stdout)
        self.answers.append(
            action[1] if action and "[DONE]" in done.stdout and '{"error"' not in done.stdout else done.stdout + done.stderr
        )
        return self.answers[-1]

    @contextmanager
    def traffic(self):
        """During the block, no request may fail or wait for a load."""
        stop, first = threading.Event(), len(self.answers)

        def call():
            while not stop.wait(0.3):
                self.chat("slow")

        caller = threading.Thread(target=call)
        caller.start()
        try:
            yield
        finally:
            stop.set()
            caller.join()
        print(f"{len(self.answers) - first} requests")
        assert set(self.answers[first:]) == {"serve"}

    def change_models(self, text):
        self.values["models"] = text
        self.apply()
        self.run("kubectl", "annotate", "pods", "--all", "--overwrite", f"sync={secrets.token_hex(4)}")  # or the kubelet takes a minute


@pytest.fixture
def fleet():
    with ExitStack() as cleanup:
        files = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        builtin, stand_ins = builtin_catalogue(), Path(__file__).parents[1] / "support/stand_ins"
        real = ModelStore(builtin, Path("~/.cache/roost/models").expanduser()).prepare(builtin.get("smollm2-135m-instruct"), print)
        for source, name in ((real, "real.gguf"), *((stand_ins / name, name) for name in ("chatty_server.py", "scripted_server.py"))):
            shutil.copyfile(source, files / name).chmod(0o644)
        files.chmod(0o755)
        fleet = Fleet(files, has_tls=IS_FULL)
        cleanup.callback(fleet.database, "stop")
        cleanup.callback(fleet.run, "kubectl", "delete", "namespace", fleet.namespace, "--wait=false", "--ignore-not-found")
        yield fleet
        print(fleet.run("kubectl", "get", "pods"))


@NEEDS_POSTGRES
@pytest.mark.sweep(0)
def test_no_change_takes_a_fleets_model_down(fleet):
    fleet.set_up()
    wait_until(fleet.has_replicas)
    assert fleet.chat("real") == "cold_start"
    with fleet.traffic():
        before = fleet.pods()
        fleet.change_models(FLEET_MODELS.replace('"good"]', '"mistyped"]') + MODELS)
        wait_until(lambda: "change of slow failed" in fleet.roost("doctor", check=False))
        wait_until(lambda: "tiny" in fleet.roost("models"))
        fleet.change_models(FLEET_MODELS)
        wait_until(lambda: "change of slow failed" not in fleet.roost("doctor", check=False) and fleet.has_replicas())
        assert fleet.pods() == before

        fleet.values["pools"]["gpu"]["env"] = [{"name": "BROKEN", "value": "as in a bad image"}]
        fleet.apply()
        wait_until(lambda: fleet.workers().get("roost-worker-gpu-1", {}).get("readiness") == "blocked")
        assert fleet.field("statefulset/roost-worker-gpu", ".status.readyReplicas") == "1"
        assert len(before - fleet.pods()) == 1

        fleet.values["pools"]["gpu"]["env"] = [{"name": "VERSION", "value": "2"}]
        fleet.apply("--wait", WAIT)
        fleet.run("kubectl", "rollout", "status", "statefulset/roost-worker-gpu", WAIT)
        assert len(before - fleet.pods()) == 2

        old = fleet.pods("app.kubernetes.io/component=gateway")
        fleet.database("stop")
        replaced_first = "roost-gateway-1"
        wait_until(lambda: ".batch" in fleet.run("kubectl", "exec", replaced_first, "--", "ls", "/var/lib/roost/state/spool"))
        fleet.run("kubectl", "rollout", "restart", "statefulset/roost-gateway")
        wait_until(lambda: "waiting_for_database" in fleet.run("kubectl", "logs", replaced_first))
        fleet.database("start")
        wait_until(lambda: not old & fleet.pods())
    wait_until(lambda: f"\nfirst,{len(fleet.answers)},0," in fleet.roost("usage", "--by", "key", "--csv"))
