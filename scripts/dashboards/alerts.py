"""The table of firing alerts. It is generated from the rules and from Alertmanager's inhibit rules, so that all three agree."""

from pathlib import Path
from typing import Final

import yaml
from dashboards.panels import Column, Panel, PanelKind, Query
from dashboards.remedies import LINK, REMEDIES

_DEPLOY: Final = Path(__file__).parents[2] / "deploy"


def _firing(*matchers: str) -> str:
    return f'ALERTS{{{", ".join(matchers)}, alertstate="firing"}}'


def _not_inhibited() -> str:
    query = _firing('alertname=~"Roost.*"')
    for rule in yaml.safe_load((_DEPLOY / "alertmanager/alertmanager.yml").read_text("utf-8"))["inhibit_rules"]:
        equal = ", ".join(rule.get("equal", ()))
        query += f" unless ({_firing(*rule['target_matchers'])} and on ({equal}) {_firing(*rule['source_matchers'])})"
    return query


def _with_remedies(query: str) -> str:
    """Give each alert the number of its remedy as a label. The series ALERTS has no annotations."""
    for remedy in REMEDIES.values():
        query = f'label_replace({query}, "remedy", "{remedy.number}", "alertname", "{"|".join(remedy.alerts)}")'
    return query


_ALERTS: Final = f"max by (alertname, severity, instance, worker, model, tenant) ({_not_inhibited()})"
FIRING_ALERTS: Final = Panel(
    "Firing alerts",
    "Problems that have lasted long enough to tell somebody. An alert that only repeats another is left out.",
    "short",
    (Query(_with_remedies(_ALERTS), "{{alertname}}"),),
    PanelKind.TABLE,
    columns=(
        Column("alertname", colour="red"),
        *map(Column, ("severity", "model", "worker", "instance", "tenant")),
        Column("remedy", {str(each.number): each.section()[0] for each in REMEDIES.values()}, link=LINK),
    ),
    details="control",
    no_data_text="no alerts",
    width=13,
    height=7,
)
