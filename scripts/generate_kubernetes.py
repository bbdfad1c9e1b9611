"""Render the Helm chart to `deploy/kubernetes/base/roost.yaml`, for use without Helm. With `--check`, exit 1 if it is out of date.

A chart cannot read outside its folder, so the rules and dashboards are copied into it too.

Helm comes from scripts/install_kubernetes.sh, or else from PATH.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

KUBERNETES = Path(__file__).parent.parent / "deploy" / "kubernetes"
INSTALLED = Path(os.environ.get("ROOST_TEST_SERVERS") or "~/.cache/roost/test-servers").expanduser() / "kubernetes" / "bin"
SECRET = "roost-credentials"  # noqa: S105 - only its name
HEAD = "# Generated from ../chart by `make kubernetes`: do not edit. Customise it with an overlay, or use the chart.\n"


def rendered() -> str:
    """Render the chart with its default values, but without credentials: the user creates that Secret."""
    helm = shutil.which("helm", path=INSTALLED) or shutil.which("helm")
    if helm is None:
        sys.exit("Helm is not installed; put it on PATH, or run: scripts/install_kubernetes.sh")
    command = [helm, "template", "roost", str(KUBERNETES / "chart"), "--namespace", "roost", "--set", f"credentialsSecret={SECRET}"]
    return HEAD + subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def copy_monitoring(*, only_checks: bool) -> None:
    for source in (*KUBERNETES.parent.glob("prometheus/rules/*.yml"), *KUBERNETES.parent.glob("grafana/dashboards/*.json")):
        copy, text = KUBERNETES / "chart" / "files" / source.name, source.read_text("utf-8")
        if source.suffix == ".json":
            text = json.dumps(json.loads(text), separators=(",", ":")) + "\n"
        if not only_checks:
            copy.write_text(text, "utf-8")
        elif not copy.exists() or copy.read_text("utf-8") != text:
            sys.exit(f"the chart's copy of {source.name} is out of date; run: make kubernetes")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    arguments = parser.parse_args()
    copy_monitoring(only_checks=arguments.check)
    file, wanted = KUBERNETES / "base" / "roost.yaml", rendered()
    if not arguments.check:
        file.write_text(wanted, "utf-8")
    # Objects are compared, because Helm versions differ in the blank lines that they print.
    elif not file.exists() or list(yaml.safe_load_all(file.read_text("utf-8"))) != list(yaml.safe_load_all(wanted)):
        sys.exit(f"{file.name} is out of date with the chart; run: make kubernetes")


if __name__ == "__main__":
    main()
