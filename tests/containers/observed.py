"""A real Prometheus, in a container, that scrapes a cluster of local processes and has the shipped rules."""

import json
import re
import time
import urllib.error
import urllib.parse
import urllib.request
from contextlib import contextmanager
from dataclasses import dataclass

from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster
from unique_ports import free_port

from tests.containers.as_seen import as_seen
from tests.containers.stack import WORKSPACE, Sample, eventually, run

JOBS = {"coordinator": "roost-coordinator", "worker": "roost-worker", "sidecar": "roost-gossip", "gateway": "roost-gateway"}


def shipped_panel(dashboard, title):
    document = json.loads((WORKSPACE / f"deploy/grafana/dashboards/{dashboard}.json").read_text())
    [panel] = [each for each in document["panels"] if each["title"] == title and each["type"] != "row"]
    return panel


@dataclass(frozen=True)
class Observed:
    """A cluster and the Prometheus that scrapes it."""

    cluster: LocalCluster
    port: int

    def query(self, expression, at=None):
        fields = {"query": expression, "time": at or time.time()}
        url, form = f"http://127.0.0.1:{self.port}/api/v1/query", urllib.parse.urlencode(fields).encode()
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, form, timeout=HANG_TIMEOUT_S) as response:
            result = json.loads(response.read())["data"]["result"]
        return [Sample(element["metric"], float(element["value"][1])) for element in result]

    def value(self, expression):
        return sum(sample.value for sample in self.query(expression))

    def panel(self, dashboard, title, window_s=20, instance=".*"):
        """Return what a shipped panel shows, by legend. Grafana's rate interval, and the first row's windows, start `window_s` ago.

        On a busy machine a scrape can time out, which hides its process's series until the next one. Such a moment is passed over.
        """
        starts_at = time.time() - window_s

        def read():
            at = time.time()
            shown = self._panel_at(dashboard, title, at - starts_at, at, instance)
            return shown if all(each.value for each in self.query("min_over_time(up[2s]) or up", at)) else None

        return eventually(read, what="a scrape of every process")

    def _panel_at(self, dashboard, title, window_s, at, instance):
        shown = {}
        for target in shipped_panel(dashboard, title)["targets"]:
            expression = re.sub(r"\$__rate_interval|\b[25]m\b", f"{round(window_s)}s", target["expr"]).replace("$instance", instance)
            expression = re.sub(r"\$[a-z]+", ".*", expression)
            legend = target["legendFormat"].replace("{{", "{").replace("}}", "}")
            shown |= {legend.format(**sample.labels): sample.value for sample in self.query(expression, at)}
        return shown

    def results(self, title):
        """Return the samples of each query of one of the overview's stats or tables."""
        return [self.query(re.sub(r"\$[a-z]+", ".*", target["expr"])) for target in shipped_panel("overview", title)["targets"]]

    def seen(self, title):
        return as_seen(shipped_panel("overview", title), self.results(title))

    def alerts(self, name=".+"):
        """Return the labels of the alerts whose conditions hold, whether or not they have held long enough to fire."""
        return [sample.labels for sample in self.query(f'ALERTS{{alertname=~"{name}"}}')]


@contextmanager
def prometheus_for(cluster, interval="1s"):
    """Scrape every process that has a metrics port. The targets are named by their addresses, not as Roost names them."""
    targets = {
        job: [f"127.0.0.1:{port}" for name, port in cluster.metrics_ports.items() if name.startswith(kind)] for kind, job in JOBS.items()
    }
    jobs = [{"job_name": job, "static_configs": [{"targets": addresses}]} for job, addresses in targets.items()]
    rules = ["/etc/prometheus/rules/*.rules.yml"]
    configuration = {"global": {"scrape_interval": interval, "evaluation_interval": interval}, "rule_files": rules, "scrape_configs": jobs}
    (cluster.folder / "prometheus.yml").write_text(json.dumps(configuration))
    observed = Observed(cluster, free_port())
    name = f"roost-dashboards-{observed.port}"
    mounts = ["--volume", f"{cluster.folder}/prometheus.yml:/etc/prometheus/prometheus.yml:ro"]
    mounts += ["--volume", f"{WORKSPACE}/deploy/prometheus/rules:/etc/prometheus/rules:ro"]
    flags = [
        "--config.file=/etc/prometheus/prometheus.yml",
        f"--web.listen-address=127.0.0.1:{observed.port}",
        "--storage.tsdb.path=/tmp/data",
    ]
    where = ["--network", "host", "--user", "0"]

    def is_all_up():
        try:
            return observed.value("sum(up)") == len(cluster.metrics_ports) or None
        except urllib.error.HTTPError as error:  # it is starting
            error.close()
            return None
        except OSError:  # it does not listen yet
            return None

    try:
        done = run(
            "docker",
            "run",
            "--detach",
            "--rm",
            "--name",
            name,
            *where,
            *mounts,
            "prom/prometheus:v3.5.3",
            *flags,
            deadline_s=HANG_TIMEOUT_S,
        )
        assert done.returncode == 0, done.stderr
        eventually(is_all_up, what="a scrape of every process")
        yield observed
    finally:
        run("docker", "rm", "--force", name, deadline_s=HANG_TIMEOUT_S)
