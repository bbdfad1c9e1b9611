"""With `tls.enabled`, the chart's gateway always requires a credential."""

import platform
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(platform.machine() != "x86_64" or sys.platform != "linux", reason="the Helm package is for Linux on x86-64"),
]


def test_a_gateway_with_tls_requires_a_certificate_unless_it_has_tokens(tmp_path):
    subprocess.run([sys.executable, ROOT / "scripts/generate_kubernetes.py", "--tools", tmp_path, "--check"], check=True)
    render = [tmp_path / "helm", "template", "roost", ROOT / "deploy/kubernetes/chart", "--show-only", "templates/gateway.yaml"]
    for tokens, required in {"": "ROOST_GATEWAY_TLS_AUTHORITY", "roost-tokens": "ROOST_GATEWAY_TOKENS"}.items():
        rendered = subprocess.check_output([*render, "--set", f"tls.enabled=true,gateway.tokens={tokens}"], text=True)
        [deployment] = [each for each in yaml.safe_load_all(rendered) if each["kind"] == "Deployment"]
        names = {each["name"] for each in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
        assert names & {"ROOST_GATEWAY_TLS_AUTHORITY", "ROOST_GATEWAY_TOKENS"} == {required}
