"""Prometheus's own tool on our configuration, rules and their tests."""

import re
from pathlib import Path

import pytest

from tests.containers.stack import WORKSPACE, succeed

PROMETHEUS = WORKSPACE / "deploy/prometheus"
IMAGE = "prom/prometheus:v3.5.3"
ALERTMANAGER = "prom/alertmanager:v0.33.1"
MOUNT = f"{PROMETHEUS}:/etc/prometheus:ro"


def promtool(*arguments: str, mounts: tuple[str, ...] = ()) -> str:
    volumes = [word for mount in (MOUNT, *mounts) for word in ("--volume", mount)]
    return succeed("docker", "run", "--rm", "--network", "none", *volumes, "--entrypoint", "promtool", IMAGE, *arguments)


def text_of(pattern: str) -> str:
    return "\n".join(path.read_text() for path in sorted(PROMETHEUS.glob(pattern)))


@pytest.mark.containers
def test_the_configuration_and_the_rules_are_valid(engine: str, tmp_path: Path) -> None:
    tmp_path.chmod(0o755)  # the image has a user of its own
    for name in ("authority.pem", "own.pem", "own.key", "token", "metrics.token"):  # which have to be there
        (tmp_path / name).touch()
    configurations = sorted(f"/etc/prometheus/{path.name}" for path in PROMETHEUS.glob("*.yml"))
    assert len(configurations) == 4
    promtool("check", "config", "--lint=all", "--lint-fatal", *configurations, mounts=(f"{tmp_path}:/certs:ro", f"{tmp_path}:/scraping:ro"))


@pytest.mark.containers
def test_the_rules_pass_their_tests(engine: str) -> None:
    tests = sorted(f"/etc/prometheus/tests/{path.name}" for path in (PROMETHEUS / "tests").glob("*.test.yml"))
    assert promtool("test", "rules", *tests).count("SUCCESS") == len(tests)


@pytest.mark.containers
def test_the_alertmanager_configuration_is_valid(engine: str) -> None:
    mount = f"{WORKSPACE}/deploy/alertmanager:/etc/alertmanager:ro"
    options = ("--rm", "--network", "none", "--volume", mount, "--entrypoint", "amtool")
    output = succeed("docker", "run", *options, ALERTMANAGER, "check-config", "/etc/alertmanager/alertmanager.yml")
    assert "1 receivers" in output


def test_alerts_that_silence_others_exist() -> None:
    named = re.findall(r"Roost\w+", (WORKSPACE / "deploy/alertmanager/alertmanager.yml").read_text())
    assert named
    assert set(named) <= set(re.findall(r"- alert: (\w+)", text_of("rules/*.rules.yml")))


def test_the_tools_are_the_versions_that_the_stack_runs() -> None:
    compose = (WORKSPACE / "docker-compose.yml").read_text()
    assert f"image: {IMAGE}" in compose
    assert f"image: {ALERTMANAGER}" in compose


def test_every_alert_is_tested_firing() -> None:
    declared = set(re.findall(r"- alert: (\w+)", text_of("rules/*.rules.yml")))
    cases = text_of("tests/*.test.yml")
    fired = set(re.findall(r"alertname: (\w+)\s+exp_alerts:", cases))
    assert fired == declared


def test_every_alert_links_to_an_existing_section() -> None:
    rules = text_of("rules/*.rules.yml")
    pages = re.findall(r"runbook_url: (\S+?)#(\S+)", rules)
    assert len(pages) == rules.count("- alert: ")
    for page, section in pages:
        headings = re.findall(r"^## (.+)$", (WORKSPACE / page).read_text(), re.MULTILINE)
        assert section in {re.sub(r"[^a-z0-9 -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_the_guide_names_every_alert() -> None:
    declared = set(re.findall(r"- alert: (\w+)", text_of("rules/*.rules.yml")))
    assert set(re.findall(r"`(Roost\w+)`", (WORKSPACE / "docs/operate/alerts.md").read_text())) == declared


def test_every_recording_rule_is_tested_with_a_value() -> None:
    declared = set(re.findall(r"- record: (\S+)", (PROMETHEUS / "rules/recording.rules.yml").read_text()))
    cases = text_of("tests/*.test.yml")
    valued = set(re.findall(r"- expr: (\S+)\s+eval_time: \S+\s+exp_samples:", cases))
    assert valued == declared
