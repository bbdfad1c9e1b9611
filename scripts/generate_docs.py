"""Generate the reference tables in docs/ and the man page from the code.

Each table goes between `<!-- generated: NAME -->` and `<!-- end -->`. With `--check`, write nothing and exit with 1 if a file is stale.
"""

import re
import sys
from pathlib import Path

from command_pages import commands_markdown, manual_page
from prometheus_client import CollectorRegistry
from prometheus_client.metrics import MetricWrapperBase

from roost.api.v1 import inference_pb2 as api_pb2
from roost.cluster.lineage import Lineage
from roost.cluster.model_spec import engine_kind, engine_names
from roost.coordinator.metrics import CoordinatorMetrics
from roost.coordinator.settings import CoordinatorSettings
from roost.flow.transitions import diagram, markdown_table
from roost.gateway.metrics import GatewayMetrics
from roost.gateway.records.recorder import RequestRecorder
from roost.gateway.settings import GatewaySettings
from roost.gossip.metrics import GossipMetrics
from roost.gossip.settings import GossipSettings
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.roles import roles_table
from roost.infra.errors import status_table
from roost.infra.records.spool import Spool
from roost.infra.settings import settings_table
from roost.infra.telemetry.metrics import ServiceMetrics
from roost.scheduler.tuning.rules import RULES
from roost.v1 import (
    admin_pb2,
    coordinator_pb2,
    gateway_hub_pb2,
    gossip_pb2,
    records_pb2,
    scheduler_pb2,
    weights_pb2,
    worker_pb2,
)
from roost.worker.machine_metrics import MachineMetrics
from roost.worker.metrics import WorkerMetrics
from roost.worker.settings import WorkerSettings

DOCS = Path(__file__).parent.parent / "docs"
MANUAL = DOCS / "roost.1"
PROTO = Path(__file__).parent.parent / "proto"
PART = re.compile(r"(<!-- generated: (?P<name>[\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)


def metrics_table(registry: CollectorRegistry) -> str:
    """Render a Markdown table of the Roost metrics in `registry`."""
    rows = ["| Metric | Type | Labels | Meaning |", "| --- | --- | --- | --- |"]
    labels = {each._name: each._labelnames for each in registry._names_to_collectors.values() if isinstance(each, MetricWrapperBase)}  # noqa: SLF001 - no public listing
    for family in sorted(registry.collect(), key=lambda family: family.name):
        if family.name.startswith("roost_"):
            names = labels.get(family.name, getattr(family, "_labelnames", ()))
            shown = ", ".join(f"`{label}`" for label in names) or "none"
            rows.append(
                f"| `{family.name}{'_total' if family.type == 'counter' else ''}` | {family.type} | {shown} | {family.documentation} |"
            )
    return "\n".join(rows)


def options_table(engine: str) -> str:
    """Render a Markdown table of an engine's options, or raise LookupError if one has no meaning."""
    rows = ["| Option | Values | Meaning |", "| --- | --- | --- |"]
    for name, rule in sorted(engine_kind(engine).options.items()):
        if not rule.meaning:
            raise LookupError(f"the option {name} of {engine} has no meaning")
        choices = ", ".join(f"`{choice}`" for choice in rule.choices) or ("" if rule.is_any else "text")
        rows.append(f"| `{name}` | {choices if rule.lowest is None else f'{rule.lowest:,.12g} to {rule.highest:,.12g}'} | {rule.meaning} |")
    return "\n".join(rows)


def services_table() -> str:
    """Render a Markdown table of every RPC with its comment from the .proto file."""
    rows = ["| RPC | Request | Response | Meaning |", "| --- | --- | --- | --- |"]
    for module in (
        api_pb2,
        scheduler_pb2,
        coordinator_pb2,
        admin_pb2,
        records_pb2,
        gateway_hub_pb2,
        worker_pb2,
        weights_pb2,
        gossip_pb2,
    ):
        text = (PROTO / module.DESCRIPTOR.name).read_text("utf-8")
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                request = f"{'stream ' if method.client_streaming else ''}`{method.input_type.name}`"
                response = f"{'stream ' if method.server_streaming else ''}`{method.output_type.name}`"
                name = service.full_name.removeprefix("roost.v1.")
                rows.append(f"| `{name}.{method.name}` | {request} | {response} | {_comment(text, service.name, method.name)} |")
    return "\n".join(rows)


def _comment(proto: str, service: str, method: str) -> str:
    """Return the comment above an RPC, or raise LookupError if it has none."""
    body = proto[proto.index(f"service {service} {{") :]
    found = re.search(rf"((?:^  //.*\n)+)^  rpc {method}\(", body, re.MULTILINE)
    if found is None:
        raise LookupError(f"{service}.{method} has no comment")
    return " ".join(line.strip().removeprefix("//").strip() for line in found[1].splitlines()).replace("|", "\\|")


def parts() -> dict[str, str]:
    """Render every generated block, keyed by name."""
    shared, coordinator, worker, gossip, gateway = (CollectorRegistry() for _ in range(5))
    ServiceMetrics("coordinator", shared)
    CoordinatorMetrics(coordinator, "weighted-score")
    WorkerMetrics(worker)
    worker.register(MachineMetrics(DOCS, None))
    GossipMetrics(gossip, "weighted-score")
    GatewayMetrics(gateway)
    RequestRecorder((), None, DOCS, gateway, KeyRing(), Lineage)
    Spool(DOCS, worker)
    return {
        "coordinator-settings": settings_table(CoordinatorSettings),
        "worker-settings": settings_table(WorkerSettings),
        "gossip-settings": settings_table(GossipSettings),
        "gateway-settings": settings_table(GatewaySettings),
        **{f"{engine}-options": options_table(engine) for engine in engine_names()},
        "commands": commands_markdown(),
        "services": services_table(),
        "rules": "\n".join(["| Rule | Action |", "| --- | --- |", *(f"| `{name}` | {action} |" for name, action in RULES.items())]),
        "errors": status_table(),
        "roles": roles_table(),
        "flow-diagram": diagram(),
        "flow-table": markdown_table(),
        "service-metrics": metrics_table(shared),
        "coordinator-metrics": metrics_table(coordinator),
        "worker-metrics": metrics_table(worker),
        "gossip-metrics": metrics_table(gossip),
        "gateway-metrics": metrics_table(gateway),
    }


def main() -> int:
    generated = parts()
    stale = []
    whole_files = {MANUAL: manual_page()}
    for path in sorted({*whole_files, *DOCS.glob("*/*.md")}):
        before = path.read_text() if path.exists() else ""
        after = whole_files.get(path) or PART.sub(lambda found: f"{found[1]}{generated[found['name']]}\n{found[3]}", before)
        if before != after and "--check" in sys.argv:
            stale.append(path.name)
        elif before != after:
            path.write_text(after)
            print(f"wrote {path.name}")
    if stale:
        print(f"out of date: {', '.join(stale)}; run make docs and commit the result", file=sys.stderr)
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())
