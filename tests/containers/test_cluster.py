"""The compose cluster, end to end: generate, scrape, look at the dashboard, lose a worker, stop. The tests run in this order."""

import json
import re
import shlex
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import grpc
import pytest
from example_cluster import needs
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from tiny_gguf import write_tiny_gguf

from roost.cluster.sizes import MEMORY_SHARE
from tests.containers.stack import SIDECARS, STACK_DEADLINE_S, WORKERS, WORKSPACE, Stack, eventually, run, succeed
from tests.containers.stack_client import (
    DASHBOARDS,
    FIRST_MODEL,
    MAY_BE_EMPTY,
    MODEL,
    MODELS,
    OWN_MODEL,
    all_live,
    drainer,
    generate,
    generate_through_gateway,
    has_numbers,
    liveness,
    load_on,
    queries_of,
    request_unknown_model,
    status_inside,
    status_outside,
    stops_cleanly,
)

pytestmark = [
    pytest.mark.containers,
    pytest.mark.timeout(STACK_DEADLINE_S),
    pytest.mark.xdist_group("stack"),
]  # the first test builds and starts the stack

LONG_RUNNING = ("coordinator", *WORKERS)
CONSOLE = "ROOST_GATEWAY_CONSOLE_PORT"
KEYS = "/console/admin/keys"


def shipped_query_for_a_dead_gateway() -> str:
    [query] = [query for query in queries_of("overview") if query.startswith("-1 *")]
    return query


def recorded_series() -> list[str]:
    return re.findall(r"- record: (\S+)", (WORKSPACE / "deploy/prometheus/rules/recording.rules.yml").read_text())


def test_everything_is_healthy_and_the_addresses_are_printed_once_the_model_is_there(stack: Stack) -> None:
    assert {stack.inspect(service, "{{.State.Health.Status}}") for service in (*LONG_RUNNING, "gateway", "prometheus")} == {"healthy"}
    assert stack.inspect("prepare-models", "{{.State.Status}} {{.State.ExitCode}}") == "exited 0"
    assert stack.inspect("prepare-models", "{{.State.FinishedAt}}") < stack.inspect("ready", "{{.State.StartedAt}}")
    assert liveness(stack) == dict.fromkeys(WORKERS, "live")
    printed = stack.compose("logs", "ready")
    for port in ("ROOST_HTTP_PORT", "ROOST_GRPC_PORT", CONSOLE, "ROOST_PROMETHEUS_PORT"):
        assert f"127.0.0.1:{stack.port(port)}" in printed
    assert "chmod" not in printed


def test_the_announcement_says_how_to_open_files_that_the_containers_cannot_use(stack: Stack, tmp_path: Path) -> None:
    for folder in ("deploy/prometheus", "deploy/grafana", "deploy/docker/workers", "my-models"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "deploy").chmod(0o700)
    (tmp_path / "my-models/a.gguf").touch(0o600)
    mounts = [f"--volume={tmp_path / folder}:/{folder}:ro" for folder in ("deploy", "my-models")]
    settings = ["--env=KEYS=", "--env=CATALOGUE=/absent.toml", "--env=HAS_BUILTIN_MODEL=", "--entrypoint=sh"]
    printed = succeed(
        "docker", "run", "--rm", *mounts, *settings, stack.image("roost-gateway"), "-c", "sed /^tail/Q /scripts/ready.sh | sh"
    )
    assert (printed.count("chmod -R a+rX"), printed.count("folders = ")) == (2, 1)


@pytest.mark.parametrize(("clone_mode", "is_opened"), [(0o700, True), (0o750, True), (0o755, False)])
def test_a_strict_umask_is_undone_only_in_a_clone_that_others_cannot_enter(
    stack: Stack, tmp_path: Path, clone_mode: int, *, is_opened: bool
) -> None:
    clone = tmp_path / "clone"
    files = [clone / name for name in ("deploy/prometheus/prometheus.yml", "examples/gpu.toml", "my-models/own.gguf", ".env")]
    for file in files:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.touch(0o600)
    clone.chmod(clone_mode)
    stack.compose("run", "--rm", f"--volume={clone}:/clone", "open-clone")
    assert [bool(file.stat().st_mode & 0o004) for file in files] == [is_opened, is_opened, False, False]
    assert bool((clone / "deploy/prometheus").stat().st_mode & 0o001) == is_opened
    assert clone.stat().st_mode & 0o777 == clone_mode


@pytest.mark.parametrize(("program", "expected"), [("curl", '"content"'), pytest.param("grpcurl", "Paris", marks=needs("grpcurl"))])
def test_the_readmes_call_is_answered(stack: Stack, program: str, expected: str) -> None:
    [line] = re.findall(f"^{program} .*", (WORKSPACE / "README.md").read_text(), re.MULTILINE)
    line = line.replace(":8080", f":{stack.port('ROOST_HTTP_PORT')}").replace(":9080", f":{stack.port('ROOST_GRPC_PORT')}")
    assert expected in succeed("bash", "-c", line, environment={"PATH": SEARCH_PATH})


def test_a_file_that_is_added_to_the_folder_is_served_and_commands_in_the_containers_reach_its_worker(stack: Stack) -> None:
    write_tiny_gguf(Path(stack.settings["ROOST_MODELS_FOLDER"], "later.gguf")).chmod(0o644)
    eventually(lambda: "later" in stack.execute("models") or None, what="the new file is listed")
    assert stack.execute("generate", "later", "Hi", "--max-tokens", "4").strip()
    if shutil.which("grpcurl", path=SEARCH_PATH):
        [line] = re.findall("^grpcurl .*", (WORKSPACE / "docs/deploy/compose.md").read_text(), re.MULTILINE)
        line = line.replace('"mine"', '"later"').replace(":9080", f":{stack.port('ROOST_GRPC_PORT')}")
        assert '"content"' in succeed("bash", "-c", line, environment={"PATH": SEARCH_PATH})
    assert stack.execute("logs", "later")
    assert all(worker in stack.execute("keys", "list") for worker in WORKERS)
    assert "later" in stack.execute("state", service="coordinator")
    assert FIRST_MODEL in stack.execute("models", "files", "--json", service="worker-1")
    with pytest.raises(AssertionError, match="exec worker-1"):
        stack.execute("models", "files")
    with pytest.raises(AssertionError, match="Read-only"):
        stack.compose("exec", "worker-1", "touch", "/my-models/new.gguf")


def test_a_pull_ends_with_a_command_that_works_on_the_host(stack: Stack) -> None:
    stack.execute("models", "set", "later", "aliases=org/later-GGUF:Q8_0")  # so that the pull needs no hub
    (hint,) = re.findall("docker compose (.+)", stack.execute("pull", "hf:org/later-GGUF:Q8_0"))
    assert stack.compose(*shlex.split(hint), "--max-tokens", "4").strip()


def test_the_error_for_a_private_file_names_the_command_that_makes_it_usable(stack: Stack, tmp_path: Path) -> None:
    (private := write_tiny_gguf(tmp_path / "private.gguf")).chmod(0o600)
    file = shutil.copy(private, stack.settings["ROOST_MODELS_FOLDER"])
    error = eventually(lambda: re.search(r"chmod \S+\b", stack.roost("generate", "private", "Hi").stderr), what="the file is noticed")
    succeed(*error[0].split(), file)
    eventually(lambda: stack.roost("generate", "private", "Hi", "--max-tokens", "4").returncode == 0 or None, what="it answers")


def test_the_error_for_an_unknown_model_says_how_to_list_the_models_from_the_host(stack: Stack) -> None:
    with pytest.raises(AssertionError) as raised:
        stack.execute("generate", "nothing", "Hi")
    words = re.findall("`docker compose (.+?)`", str(raised.value))[0].split()
    assert OWN_MODEL in stack.compose(*words)  # beside it, a built-in model is listed only while it is loaded


def test_only_the_sign_in_link_manages_the_cluster_in_the_console(stack: Stack) -> None:
    [token] = re.findall(r"/console/#token=(\S+)", stack.compose("logs", "ready"))
    assert status_outside(stack, CONSOLE, KEYS, authorization=f"Bearer {token}") == 200
    assert status_outside(stack, CONSOLE, KEYS) == 403
    assert status_outside(stack, CONSOLE, KEYS, authorization="Bearer another") == 403
    assert status_inside(stack, "worker-1", 9180, KEYS) == 403
    assert status_outside(stack, CONSOLE, "/console/who") == 200


def test_the_hosts_accounts_manage_nothing_on_any_published_port(stack: Stack) -> None:
    assert "NOT_ALLOWED" in stack.roost("api-keys", "create", "theirs", "--role=operator", "--json").stdout
    for port in ("ROOST_PORT", "ROOST_SIDECAR_1_PORT"):
        assert "NOT_ALLOWED" in stack.roost("load", MODEL, f"--coordinator=127.0.0.1:{stack.port(port)}", "--json").stdout
    with grpc.insecure_channel(f"127.0.0.1:{stack.port('ROOST_WORKER_1_PORT')}") as channel, pytest.raises(grpc.RpcError) as raised:
        channel.unary_unary("/roost.v1.Worker/UnloadModel")(b"", timeout=HANG_TIMEOUT_S)
    assert raised.value.code() is grpc.StatusCode.PERMISSION_DENIED


def test_text_of_a_real_model_streams_to_the_host(stack: Stack) -> None:
    with stack.streaming("generate", MODEL, "The capital of France is", "--max-tokens", "48") as command:
        assert command.stdout is not None
        first = command.stdout.read(8)
        was_running = command.poll() is None
        text = first + command.stdout.read()
        assert command.wait() == 0
    assert was_running, "the text came in one piece"
    assert len(re.findall("[A-Za-z]{3,}", text)) > 10, text


def test_the_second_request_is_a_hit_on_the_same_worker_and_prometheus_says_so(stack: Stack) -> None:
    first, second = generate(stack, MODELS[1]), generate(stack, MODELS[1])
    assert (first.cache, second.cache) == ("cold_start", "hit")
    assert second.worker_id == first.worker_id
    assert second.text == first.text != ""
    counted = f'sum(roost_cache_lookups_total{{instance="{first.worker_id}", model="{MODELS[1]}", result="%s"}})'
    eventually(lambda: stack.value(counted % "hit") == 1 or None, what="one hit in Prometheus")
    assert stack.value(counted % "miss") == 1


def test_every_process_is_scraped(stack: Stack) -> None:
    expected = {"coordinator", "gateway-9180", *WORKERS, *SIDECARS}
    eventually(lambda: {sample.labels["instance"] for sample in stack.query("up == 1")} >= expected or None, what="every target")


def test_the_clusters_counts_match_prometheus(stack: Stack) -> None:
    """Runs before the load test: after a machine stall, a retried request counts 2 decisions but only 1 outcome."""
    for _ in range(3):
        generate(stack, MODELS[1])

    def agree() -> bool | None:
        state = stack.state()
        return stack.value('sum(roost_cache_lookups_total{result="hit"})') == state.cache_hits or None

    eventually(agree, what="the same number of hits")


def load_between_scrapes(stack: Stack) -> None:
    """Load a model between two scrapes. Load rates and quantiles have no values until a scraped worker has loaded one."""
    model = MODELS[1]
    worker = generate(stack, model).worker_id
    loads = f'sum(roost_model_load_seconds_count{{instance="{worker}", model="{model}"}})'
    eventually(lambda: stack.value(loads), what="the first load in Prometheus")
    for command in ("unload", "load"):
        done = stack.manage(command, model, "--worker", worker)
        assert done.returncode == 0, done.stderr


def migrate(stack: Stack) -> bool | None:
    """Drain a worker mid-stream, and let it accept streams again."""
    with drainer(stack) as drain:
        return fail_over(stack, lambda worker: drain(worker, resume=False), lambda worker: drain(worker, resume=True))


def fail_over(stack: Stack, remove_worker: Callable[[str], object], restore_worker: Callable[[str], object]) -> bool | None:
    """Take a worker away mid-stream and read the stream to its end. Return None if it finished before that."""
    with stack.streaming("generate", MODEL, "Once upon a time", "--max-tokens", "64", "--verbose") as command:
        assert command.stdout is not None
        assert command.stderr is not None
        chosen = re.search(r"→ (\S+)", command.stderr.readline())
        assert chosen
        assert command.stdout.read(8), "the stream did not start"
        remove_worker(chosen[1])
        assert command.stdout.read()
        stderr = command.stderr.read()
        assert command.wait() == 0, stderr
    restore_worker(chosen[1])
    eventually(lambda: liveness(stack)[chosen[1]] == "live" or None, what=f"{chosen[1]} is live again")
    return "→" in stderr or None


def test_a_migrated_stream_resumes_from_the_previous_workers_kv_cache(stack: Stack) -> None:
    """A KV cache that arrives too late is skipped, so another migration may be needed."""
    by_state = 'sum(roost_migration_pause_seconds_count{by="state"})'

    def kv_cache_was_transferred() -> bool | None:
        stack.manage("load", MODEL, "--replicas", "2")  # or the KV cache expires during the load
        migrate(stack)
        return (stack.value(by_state) or 0) > 0 or None

    eventually(kv_cache_was_transferred, what="a stream resumed from its KV cache")


def test_with_a_migration_a_crash_and_load_every_panel_and_rule_has_data_and_nothing_fails(stack: Stack) -> None:
    load_between_scrapes(stack)
    missing = {query: title for query, title in queries_of(*DASHBOARDS).items() if title not in MAY_BE_EMPTY}
    del missing[shipped_query_for_a_dead_gateway()]
    rules = set(recorded_series())

    def all_have_data() -> bool | None:
        request_unknown_model(stack)  # rates need more than one rejection in the window
        generate_through_gateway(stack, MODEL)
        for query in [query for query in missing if has_numbers(stack.query(query))]:
            del missing[query]
        rules.difference_update([rule for rule in rules if has_numbers(stack.query(rule))])
        return None if missing or rules else True

    def survives_a_crash() -> bool | None:
        containers = {worker: stack.container(worker) for worker in WORKERS}
        return fail_over(stack, lambda worker: succeed("docker", "kill", containers[worker]), lambda worker: stack.compose("start", worker))

    def saves_a_conversation() -> bool | None:
        generate(stack, FIRST_MODEL, "The capital of France is Paris. " * 50, 1)
        assert stack.manage("unload", FIRST_MODEL).returncode == 0
        all_have_data()
        return {"Prompt cache hit rate by model", "Saved conversations"}.isdisjoint(missing.values()) or None

    eventually(saves_a_conversation, what="a saved conversation")
    eventually(lambda: migrate(stack), what="a migrated stream")
    eventually(survives_a_crash, what="a stream that survives a crash")
    with load_on(stack, rate=1):
        rejected = stack.roost("schedule", "--reserve", "oown")  # gives the rejections panel data
        assert rejected.returncode != 0
        assert f" {OWN_MODEL}" in rejected.stderr, "the error suggests similar names"
        try:
            eventually(all_have_data, what="data for every panel and rule")
        except AssertionError as failure:
            failure.add_note(f"panels without data: {missing}\nrules without data: {rules}")
            raise
        # A killed worker's counter starts again from 0.
        eventually(lambda: stack.value("sum(increase(roost_evictions_total[2m]))") or None, what="an eviction: 4 models share 3 budgets")


@pytest.mark.sweep(0)
def test_workers_come_and_go_under_load_and_nothing_fails(stack: Stack) -> None:
    def scaled_to(more: int) -> None:
        stack.compose("up", "--detach", "--wait", "--no-deps", "--no-build", "--no-recreate", "--scale", f"worker={more}", "worker")
        live = len(WORKERS) + more
        eventually(lambda: list(liveness(stack).values()).count("live") == live or None, what=f"{live} live workers")

    with load_on(stack, models=[MODEL]):
        scaled_to(2)
        scraped = 'up{job="roost-worker"} == 1'
        eventually(lambda: {each.labels["instance"] for each in stack.query(scraped)} == set(liveness(stack)) or None, what="equal names")
        scaled_to(0)


def test_alerts_are_evaluated_without_errors(stack: Stack) -> None:
    response = stack.prometheus("rules")
    assert isinstance(response, dict)
    rules = [rule for group in response["groups"] for rule in group["rules"]]
    assert {rule["name"] for rule in rules if rule["health"] != "ok"} == set()
    assert {rule["type"] for rule in rules} == {"alerting", "recording"}


def test_alerts_are_about_metrics_that_exist(stack: Stack) -> None:
    alerts = (WORKSPACE / "deploy/prometheus/rules/alerts.rules.yml").read_text()
    used = set(re.findall(r"\b(?:\w+:)?(roost_\w+)(?=[{\s)\[]|$)", "\n".join(re.findall(r"expr: (?:\|\n(?: {10}.*\n)+|.*)", alerts))))
    names = stack.prometheus("label/__name__/values")
    assert isinstance(names, list)
    assert len(used) >= 5
    only_at_times = {"roost_worker_problem"}  # test_overview.py sees it
    assert used - {name.removesuffix("_bucket") for name in names} - only_at_times == set()


@pytest.mark.parametrize("service", LONG_RUNNING)
def test_a_container_cannot_write_to_its_own_files(stack: Stack, service: str) -> None:
    not_its_volume = "models" if service == "coordinator" else "state"
    touches = f"id -u; touch /opt/roost/x || touch /etc/x || touch /var/lib/roost/{not_its_volume}/x"
    tried = run("docker", "exec", stack.container(service), "sh", "-c", touches)
    assert tried.returncode != 0
    assert tried.stdout.split() == ["10001"]
    assert tried.stderr.count("Read-only file system") == 3
    effective = run("docker", "exec", stack.container(service), "grep", "CapEff", "/proc/1/status").stdout.split()
    assert effective == ["CapEff:", "0000000000000000"]


def test_no_container_was_killed_for_memory_or_restarted(stack: Stack) -> None:
    for service in LONG_RUNNING:
        assert stack.inspect(service, "{{.State.OOMKilled}} {{.RestartCount}}") == "false 0", stack.compose("logs", "--tail=200", service)


def test_a_killed_worker_is_dead_to_the_cluster_while_the_others_serve(stack: Stack) -> None:
    victim = generate(stack, MODEL).worker_id
    assert run("docker", "kill", stack.container(victim)).returncode == 0
    eventually(lambda: liveness(stack)[victim] != "live" or None, what=f"{victim} is no longer live")
    responses = [generate(stack, model, max_tokens=4) for model in MODELS]
    assert victim not in {response.worker_id for response in responses}
    eventually(lambda: liveness(stack)[victim] == "dead" or None, what=f"{victim} is dead")
    firing = f'ALERTS{{alertname="RoostWorkerDead", alertstate="firing", worker="{victim}"}}'
    eventually(lambda: stack.query(firing) or None, what="the alert fires")


def test_a_restarted_worker_is_back(stack: Stack) -> None:
    dead = next(worker for worker, state in liveness(stack).items() if state == "dead")
    stack.compose("start", dead)
    eventually(lambda: liveness(stack)[dead] == "live" or None, what=f"{dead} is live again")
    eventually(
        lambda: stack.inspect(dead, "{{.State.Health.Status}}") == "healthy" or None,
        what=f"{dead} is healthy again",
    )


def test_a_restarted_coordinator_knows_its_workers_again(stack: Stack) -> None:
    stops_cleanly(stack, "coordinator")  # with its workers' streams open
    assert generate_through_gateway(stack, OWN_MODEL), "a sidecar schedules meanwhile"
    stack.compose("start", "coordinator")
    eventually(lambda: all_live(stack), what="three live workers")
    assert generate(stack, MODEL).completion_tokens > 0


def test_stopping_workers_finish_their_running_requests(stack: Stack) -> None:
    with stack.streaming("generate", MODEL, "Once upon a time", "--max-tokens", "128", "--verbose") as command:
        assert command.stdout is not None
        assert command.stderr is not None
        assert command.stdout.read(8), "the stream did not start"
        stops_cleanly(stack, *WORKERS)
        assert command.stdout.read()
        stderr = command.stderr.read()
        assert command.wait() == 0, stderr
    assert ": 128 tokens" in stderr
    assert "attempt 2" not in stderr, "the same worker finished it"


def test_a_coordinator_without_workers_stops_cleanly_and_alerts_say_what_is_wrong(stack: Stack) -> None:
    rejected = stack.roost("generate", MODEL, "Is anyone there?", "--timeout", "5")
    assert rejected.returncode != 0
    assert "Traceback" not in rejected.stderr
    stops_cleanly(stack, "coordinator")
    firing = 'ALERTS{alertname="RoostCoordinatorDown", alertstate="firing"}'
    eventually(lambda: stack.query(firing) or None, what="the alert fires")


def test_the_models_volume_outlives_its_containers(stack: Stack) -> None:
    stack.compose("rm", "--force", "--stop", *WORKERS, "prepare-models")
    volume = f"{stack.project}_models"
    listed = run(
        "docker", "run", "--rm", "--volume", f"{volume}:/models:ro", "--entrypoint", "ls", stack.image("roost-client"), "-R", "/models"
    )
    found = [Path(name).suffix for name in listed.stdout.split()]
    assert found.count(".gguf") >= len(MODELS)
    assert not any(suffix == ".partial" for suffix in found)


def test_containers_share_one_budget_and_a_killed_workers_part_returns(stack: Stack) -> None:
    model = "smollm2-135m-instruct"
    shared = replace(stack, settings={**stack.settings, "ROOST_WORKER_MEMORY": "shared:330MB"})
    shared.start()
    eventually(lambda: [bool(each.state.shared_ram_id) for each in shared.state().workers] == [True] * 3 or None, what="3 new workers")
    assert len({each.state.shared_ram_id for each in shared.state().workers}) == 1

    def load_on_the_first() -> bool | None:
        return shared.manage("load", model, "--worker", "worker-1").returncode == 0 or None

    shared.execute("load", model, "--worker", "worker-2", "--pin")
    assert not load_on_the_first()
    shared.compose("kill", "worker-2")
    eventually(load_on_the_first, what="a load into the killed worker's memory")


def test_one_worker_gets_the_whole_machine_and_an_opened_gateway_requires_keys(stack: Stack) -> None:
    opened = replace(stack, settings={**stack.settings, "ROOST_WORKERS": "1", "ROOST_WORKER_MEMORY": "", "ROOST_LISTEN": "0.0.0.0"})
    opened.start()
    assert opened.roost("state").returncode != 0, "the host cannot bypass the keys"
    [worker] = json.loads(opened.execute("state", "--json"))["workers"]
    machine_bytes = int(succeed("docker", "info", "--format", "{{.MemTotal}}"))
    assert worker["memory_capacity_bytes"] == pytest.approx(MEMORY_SHARE * machine_bytes, rel=0.01)

    key = opened.execute("api-keys", "create", "admin", "--role", "operator").split()[0]
    for port, path in (("ROOST_HTTP_PORT", "/v1/models"), (CONSOLE, KEYS), (CONSOLE, "/metrics")):
        assert status_outside(opened, port, path) == 401
        assert status_outside(opened, port, path, authorization=f"Bearer {key}") == 200

    def health_of_targets() -> list[str]:
        return [target["health"] for target in opened.prometheus("targets")["activeTargets"]]

    eventually(lambda: health_of_targets() == ["up"] * 5 or None, what="one of each service, and Prometheus itself")
