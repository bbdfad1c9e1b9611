"""The table of firing alerts. It is generated from the rules and from Alertmanager's inhibit rules, so that all three agree."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import yaml
from dashboards.panels import Column, Panel, PanelKind, Query

_DEPLOY: Final = Path(__file__).parents[2] / "deploy"


def _firing(*matchers: str) -> str:
    return f'ALERTS{{{", ".join(matchers)}, alertstate="firing"}}'


def _not_inhibited() -> str:
    query = _firing('alertname=~"Roost.*"')
    for rule in yaml.safe_load((_DEPLOY / "alertmanager/alertmanager.yml").read_text("utf-8"))["inhibit_rules"]:
        equal = ", ".join(rule.get("equal", ()))
        query += f" unless ({_firing(*rule['target_matchers'])} and on ({equal}) {_firing(*rule['source_matchers'])})"
    return query


def _remedies() -> dict[str, str]:
    """Return the section of the manual for each alert. The series ALERTS has no annotations."""
    files = [yaml.safe_load(path.read_text("utf-8")) for path in sorted(_DEPLOY.glob("prometheus/rules/*.rules.yml"))]
    rules = [rule for file in files for group in file["groups"] for rule in group["rules"]]
    return {rule["alert"]: rule["annotations"]["runbook_url"] for rule in rules if "alert" in rule}


_ALERTS: Final = f"max by (alertname, severity, instance, worker, model, tenant) ({_not_inhibited()})"
FIRING_ALERTS: Final = Panel(
    "Firing alerts",
    "Problems that have lasted long enough to tell somebody. An alert that only repeats another is left out.",
    "short",
    (Query(f'label_replace({_ALERTS}, "remedy", "$1", "alertname", "(.+)")', "{{alertname}}"),),
    PanelKind.TABLE,
    columns=(
        Column("alertname", colour="red"),
        *map(Column, ("severity", "model", "worker", "instance", "tenant")),
        Column("remedy", _remedies()),
    ),
    details="control",
    no_data_text="no alerts",
    width=13,
    height=7,
)
