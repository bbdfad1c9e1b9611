"""Roost as users install it: one distribution, built from the source roots and installed without a checkout."""

import ast
import json
import os
import shutil
import socket
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from fnmatch import fnmatch
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from unique_ports import free_gateway_port, free_ports

from roost.cli import extras
from roost.cli.extras import missing_extra, missing_extras_message

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
PACKAGES = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
BUILD_S = 600.0
INSTALL_S = 900.0  # some 60 packages from an index or its cache
UP_S = 300.0
# Compiled code holds values to their annotations and lets no Python class inherit from it: that shows only where it runs.
SERVED_COMPILED = (
    "cli/tests/subcommands/test_replay.py",
    "libs/base/tests/infra/rpc/test_listeners.py",
    "libs/client/tests/test_client.py",
    "services/coordinator/tests/test_scheduling.py",
    "services/gossip/tests/service/test_sidecars.py",
    "services/worker/tests/test_servicer.py",
)
# Everything that a client-only installation contains.
BARE = {"roost-serving", "googleapis-common-protos", "grpcio", "protobuf", "typing-extensions"}
MODELS = """
[models.sim-a]
engine = "simulated"
source = "published"
size = "100MB"
limits = { context_tokens = 2048 }
options = { time_scale = 0.02 }
"""


def source_roots() -> set[Path]:
    """Every folder in the tree that holds a part of the namespace `roost`."""
    return {path for path in [*ROOT.glob("*/src/roost"), *ROOT.glob("*/*/src/roost")] if ".venv" not in path.parts}


def run(*command: str | Path, cwd: Path, deadline_s: float, fails: bool = False) -> str:
    """Run a command isolated from this checkout's environment. Return its output, or its stderr if it is expected to fail."""
    found = subprocess.run([*map(str, command)], cwd=cwd, capture_output=True, text=True, timeout=deadline_s, check=False)
    assert bool(found.returncode) == fails, f"{command}: {found.returncode}\n{found.stdout}\n{found.stderr}"
    return found.stderr if fails else found.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel from the sdist alone."""
    folder = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "build", "--outdir", folder, ROOT, cwd=folder, deadline_s=BUILD_S)
    (found,) = folder.glob("*.whl")
    return found


def install(environment: Path, wheel: Path, extra: str = "") -> None:
    """Install the wheel with this extra and its dependencies into the existing environment."""
    by = ROOT / "scripts/install.sh"
    run(by, environment, "--constraint", ROOT / "constraints.txt", f"{wheel}{extra}", cwd=environment, deadline_s=INSTALL_S)


def c_compiler() -> str | None:
    """Return the C compiler for this Python's extensions, if it and Python's headers are installed."""
    has_headers = Path(sysconfig.get_path("include"), "Python.h").exists()
    return shutil.which(str(sysconfig.get_config_var("CC")).split()[0]) if has_headers else None


def test_every_source_root_is_in_the_distribution() -> None:
    assert {ROOT / package for package in PACKAGES} == source_roots()


def test_an_editable_installation_and_the_type_checker_see_the_same_source_roots() -> None:
    roots = [str(Path(package).parent) for package in PACKAGES]
    assert PROJECT["tool"]["hatch"]["build"]["dev-mode-dirs"] == roots
    assert [path for path in PROJECT["tool"]["mypy"]["mypy_path"] if path.endswith("src")] == roots


def test_there_is_one_distribution_and_no_package_file_of_the_namespace() -> None:
    assert [path for path in ROOT.glob("*/**/pyproject.toml") if ".venv" not in path.parts] == []
    assert [root for root in source_roots() if (root / "__init__.py").exists()] == []


def test_every_package_is_marked_as_typed() -> None:
    parts = [part for root in source_roots() for part in root.iterdir() if (part / "__init__.py").exists()]
    assert [part for part in parts if not (part / "py.typed").exists()] == []


def test_every_extra_that_the_cli_suggests_exists() -> None:
    assert {extra for extra, _ in extras._REQUIREMENTS.values()} <= set(PROJECT["project"]["optional-dependencies"])
    assert missing_extra("roost.worker") is None
    assert "[gossip,worker]" in missing_extras_message({"worker", "gossip"}).splitlines()[-1]


def test_the_pinned_llama_cpp_is_one_whose_size_report_can_be_read() -> None:
    """Most users install without constraints.txt."""
    measure = pytest.importorskip("roost.worker.engines.llama_server.measure")
    (required,) = [each for each in PROJECT["project"]["optional-dependencies"]["llamacpp"] if each.startswith("xllamacpp")]
    assert required.removeprefix("xllamacpp==") in measure.VERSIONS


def test_the_all_extra_has_everything_except_separately_licensed_weights() -> None:
    declared = PROJECT["project"]["optional-dependencies"]
    (reached,) = declared["all"]
    assert set(reached.removeprefix("roost-serving[").removesuffix("]").split(",")) == set(declared) - {"all", "demo", "service"}


@pytest.mark.xdist_group("wheel")
@pytest.mark.slow
@pytest.mark.timeout(BUILD_S)
def test_wheel_and_sdist_hold_the_source_and_neither_tests_nor_tools(wheel: Path) -> None:
    names = {name for name in zipfile.ZipFile(wheel).namelist() if name.startswith("roost/")}
    sources = {
        f"roost/{path.relative_to(root)}"
        for root in source_roots()
        for path in root.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    assert names == sources
    (sdist,) = wheel.parent.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        held = {name.split("/", 1)[-1] for name in archive.getnames()}
    assert {"README.md", "LICENSE", "CHANGELOG.md", "pyproject.toml", "constraints.txt", "tests/repository/test_distribution.py"} <= held
    assert not {name for name in held if name.startswith((".ci", ".venv", ".git/"))}


@pytest.mark.xdist_group("wheel")
@pytest.mark.slow
@pytest.mark.timeout(3 * INSTALL_S + UP_S)
def test_the_wheel_alone_is_a_client_and_each_extra_adds_its_part(wheel: Path, tmp_path: Path) -> None:
    """One environment is reused, so that nothing is installed or compiled twice."""
    environment = tmp_path / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", environment, cwd=tmp_path, deadline_s=BUILD_S)
    install(environment, wheel)
    needs_grpc_protobuf_and_little_else(environment / "bin/python", tmp_path)
    install(environment, wheel, "[cli]")
    cli_names_the_extras_that_a_cluster_needs(environment / "bin/roost", tmp_path)
    install(environment, wheel, "[cli,worker]")
    has_what_downloads_need(environment / "bin/python", tmp_path)
    install(environment, wheel, "[all]")
    starts_a_cluster_that_serves(environment / "bin/roost", tmp_path)


def needs_grpc_protobuf_and_little_else(python: Path, folder: Path) -> None:
    pip = (sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check")
    listed = json.loads(run(*pip, "list", "--format", "json", cwd=folder, deadline_s=HANG_TIMEOUT_S))
    assert {each["name"].lower().replace("_", "-") for each in listed} == BARE
    program = "import roost.client; print(roost.client.RoostClient, roost.client.__file__)"
    assert str(folder) in run(python, "-c", program, cwd=folder, deadline_s=HANG_TIMEOUT_S)
    output = run(python.with_name("roost"), "state", cwd=folder, deadline_s=HANG_TIMEOUT_S, fails=True)
    assert ".whl[cli]" in output.splitlines()[-1]


def cli_names_the_extras_that_a_cluster_needs(roost: Path, folder: Path) -> None:
    assert "generate" in run(roost, "--help", cwd=folder, deadline_s=HANG_TIMEOUT_S)
    assert run(roost, "--version", cwd=folder, deadline_s=HANG_TIMEOUT_S).startswith("roost ")
    assert ".whl[coordinator,llamacpp,worker]" in run(roost, "up", cwd=folder, deadline_s=HANG_TIMEOUT_S, fails=True).splitlines()[-1]
    run(roost, "models", "add", "mine", "--source", "path:/mine.gguf", cwd=folder, deadline_s=HANG_TIMEOUT_S)
    run(roost, "models", "remove", "mine", cwd=folder, deadline_s=HANG_TIMEOUT_S)
    assert ".whl[worker]" in run(roost, "models", "files", cwd=folder, deadline_s=HANG_TIMEOUT_S, fails=True).splitlines()[-1]
    assert "broken" in severities_of_doctor(roost, folder)
    assert ".whl[sim]" in run(roost, "simulate", cwd=folder, deadline_s=HANG_TIMEOUT_S, fails=True).splitlines()[-1]


def severities_of_doctor(roost: Path, folder: Path) -> set[str]:
    """Run `roost doctor` against a port of ours that refuses every connection."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        command = [str(roost), "doctor", "--json", f"--coordinator=127.0.0.1:{held.getsockname()[1]}", f"--models={folder / 'models.toml'}"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.stdout, done.stderr
    return {each["weight"] for each in json.loads(done.stdout)["findings"]}


def has_what_downloads_need(python: Path, folder: Path) -> None:
    """The vLLM image has a worker without the built-in engines, and prefetches weights."""
    program = "from roost.worker.model_files.download import hub_cache_child, hub_download"
    run(python, "-c", program, cwd=folder, deadline_s=HANG_TIMEOUT_S)


def starts_a_cluster_that_serves(roost: Path, folder: Path) -> None:
    (folder / "models.toml").write_text(MODELS)
    ports = free_ports(4)
    output = run(
        roost, "up", "--workers", "1", "--models", "models.toml", "--model", "sim-a", "--prompt", "Once", "--duration", "1", "--json",
        "--coordinator-port", str(ports), "--base-worker-port", str(ports + 1), "--no-metrics",
        "--gateway-port", str(free_gateway_port()),
        cwd=folder, deadline_s=UP_S,
    )  # fmt: skip
    assert '"worker-1"' in output


@pytest.mark.xdist_group("wheel")
@pytest.mark.slow
@pytest.mark.timeout(3 * INSTALL_S + UP_S)
@pytest.mark.skipif(not Path(sys.executable).with_name("uv").exists(), reason="needs uv, which `make setup` installs")
@pytest.mark.sweep(0)
def test_a_uv_tool_prints_commands_that_add_its_extras_and_call_it_with_the_openai_client(wheel: Path, tmp_path: Path) -> None:
    folders = {"UV_TOOL_DIR": str(tmp_path / "tools"), "UV_TOOL_BIN_DIR": str(tmp_path / "bin")}
    choices = {"UV_PYTHON": sys.executable, "UV_CONSTRAINT": str(ROOT / "constraints.txt")}
    environment = clean_environment() | folders | choices | {"PATH": f"{tmp_path}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def shell(command: str, *, fails: bool = False) -> str:
        done = subprocess.run(["sh", "-c", command], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert bool(done.returncode) == fails, done.stderr
        return done.stderr.splitlines()[-1] if fails else done.stdout

    (tmp_path / "models.toml").write_text(MODELS)
    ports = free_ports(4)
    up = f"roost up --workers 1 --models models.toml --model sim-a --no-metrics --log-dir logs --gateway-port {free_gateway_port()}"
    up += f" --coordinator-port {ports} --base-worker-port {ports + 1}"
    shell(f"uv tool install '{wheel}[cli,gateway]'")
    shell(shell(up, fails=True))
    with subprocess.Popen(up.split(), cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as cluster:
        assert cluster.stdout is not None
        try:
            example = next(line for line in cluster.stdout if "import openai" in line)
            assert shell(example.partition(": ")[2]).strip()
        finally:
            cluster.terminate()
            cluster.communicate()


def test_no_module_that_is_compiled_has_an_async_with() -> None:
    """The two that had one crashed the interpreter as streams ended, or hung (mypyc 2.4)."""
    build = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
    hook, roots = build["targets"]["wheel"]["hooks"]["custom"], [ROOT / root for root in build["dev-mode-dirs"]]
    assert all(any(next((root / "roost").glob(glob), None) for root in roots) for glob in hook["modules"])
    paths = [path for root in roots for glob in hook["modules"] for path in (root / "roost").glob(glob)]
    paths = [path for path in paths if not any(fnmatch(str(path), exception) for exception in hook["except"])]
    assert [path.name for path in paths if any(isinstance(node, ast.AsyncWith) for node in ast.walk(ast.parse(path.read_text())))] == []


@pytest.mark.slow
@pytest.mark.theory
@pytest.mark.timeout(3 * BUILD_S + INSTALL_S)
@pytest.mark.skipif(c_compiler() is None, reason="needs a C compiler and Python's headers")
@pytest.mark.sweep(0)
def test_compiled_cores_behave_like_plain_ones_and_accept_a_python_policy(tmp_path: Path) -> None:
    build = (sys.executable, "-m", "build", "--wheel", "--outdir", tmp_path, ROOT)
    run(
        "env",
        "HATCH_BUILD_HOOK_ENABLE_CUSTOM=1",
        "MYPYC_OPT_LEVEL=0",
        "PIP_COMPILE=0",
        *build,
        cwd=tmp_path,
        deadline_s=3 * BUILD_S,
    )
    (wheel,) = tmp_path.glob("*.whl")
    environment = tmp_path / "environment"
    run(sys.executable, "-m", "venv", "--without-pip", environment, cwd=tmp_path, deadline_s=HANG_TIMEOUT_S)
    install(environment, wheel, "[cli]")
    python = environment / "bin/python"
    assert run(python.with_name("roost"), "--version", cwd=tmp_path, deadline_s=HANG_TIMEOUT_S).endswith("with compiled cores\n")
    outcomes = ROOT / "tests/support/samples/outcomes.py"
    plain = run("env", "PYTHONHASHSEED=0", sys.executable, outcomes, cwd=tmp_path, deadline_s=HANG_TIMEOUT_S)
    assert plain.splitlines()[-1] == "c b a"
    assert run("env", "PYTHONHASHSEED=0", python, outcomes, cwd=tmp_path, deadline_s=HANG_TIMEOUT_S) == plain
    shutil.unpack_archive(wheel, tmp_path / "compiled", "zip")
    again = (sys.executable, "-m", "pytest", "-q", "-m", "not slow", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'again'}")
    again += ("-W", "ignore:the (type, exc, tb) signature of throw:DeprecationWarning")  # mypyc's own code calls it so
    run("env", f"PYTHONPATH={tmp_path / 'compiled'}", *again, "-k", "not ten_thousand", *SERVED_COMPILED, cwd=ROOT, deadline_s=BUILD_S)
