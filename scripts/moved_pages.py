"""The pages that released messages, alerts and example files name. Each becomes a list of links to where its topics are now."""

from __future__ import annotations

import os
import re
from pathlib import Path, PurePosixPath
from typing import Final

_ALERTS: Final = "operate/alerts.md"
_SAME_SECTIONS: Final = (
    "requests-fail",
    "requests-wait",
    "workers-keep-loading-models",
    "prompts-are-computed-again",
    "one-worker-is-slow",
    "a-gateway-is-down",
    "the-database-fails",
)
# For each former page: its former anchors, or a topic, and the new place.
MOVED: Final = {
    "api.md": {"errors": "reference/grpc.md#errors"},
    "compose.md": {"guide": "deploy/compose.md", "variables": "reference/compose.md"},
    "configuration.md": {"flags-and-variables": "reference/configuration.md"},
    "conversations.md": {"conversations": "concepts/conversations.md"},
    "dashboards.md": {anchor: f"{_ALERTS}#{anchor}" for anchor in _SAME_SECTIONS},
    "deployment.md": {"kubernetes": "deploy/kubernetes.md", "one-machine": "deploy/one-machine.md"},
    "gossip.md": {"gossip": "internals/gossip.md"},
    "gpus.md": {"install": "models/gpus.md", "containers": "deploy/compose.md#use-the-gpu"},
    "guides/vllm.md": {"vllm": "models/vllm.md"},
    "http-reference.md": {"routes": "reference/http.md#routes"},
    "managing.md": {"the-database": "operate/database.md", "models": "models/add.md", "keys-and-tenants": "operate/keys.md"},
    "operations.md": {
        "when-a-process-cannot-keep-up": f"{_ALERTS}#a-process-cannot-keep-up",
        "when-a-process-fails": f"{_ALERTS}#a-worker-or-a-scheduler-is-down",
        "when-things-die": f"{_ALERTS}#a-worker-or-a-scheduler-is-down",
        "when-a-request-is-slow": "operate/slow-requests.md",
        "when-requests-are-rejected-or-fail": f"{_ALERTS}#requests-or-packets-are-rejected",
        "when-requests-are-refused-or-fail": f"{_ALERTS}#requests-or-packets-are-rejected",
    },
    "security.md": {"security": "operate/security.md"},
    "simulator.md": {"simulator": "internals/simulator.md"},
    "upgrading.md": {"upgrading": "operate/upgrading.md"},
    "vllm.md": {"vllm": "models/vllm.md"},
}


def moved_page(docs: Path, name: str) -> str:
    """Return the text of a former page. That of the HTTP routes still lists them, for programs that read them there."""
    lines = ["# This page has moved", ""]
    for anchor, place in MOVED[name].items():
        link = os.path.relpath(place, PurePosixPath(name).parent)
        lines.append(f'- <a id="{anchor}"></a>[{anchor.replace("-", " ").capitalize()}]({link})')
    if name == "http-reference.md":
        routes = re.findall(r"`/v1/[\w/]+`", (docs / "reference/http.md").read_text("utf-8"))
        lines += ["", ", ".join(sorted(set(routes)))]
    return "\n".join(lines) + "\n"
