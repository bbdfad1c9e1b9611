"""`roost install-gpu` under the real pip, pipx and uv, with stand-in drivers and a local index of stand-in wheels.

The stand-in for Roost's own wheel only points at this checkout and its dependencies, which saves installing them 3 times.
"""

import importlib.metadata
import json
import os
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from stand_in_gpus import MB, StandInGpus

from roost.cli.gpu_builds import choose_build
from roost.cluster.errors import InvalidField

ENGINE = """
import ctypes, os, types
BUILD = {build!r}
if BUILD.startswith("cu"):
    try:
        ctypes.CDLL("libcudart.so.0")
    except OSError as error:  # as for an extension module that is linked to it
        raise ImportError(error)
ggml_backend_dev_type = types.SimpleNamespace(GGML_BACKEND_DEVICE_TYPE_GPU=1, GGML_BACKEND_DEVICE_TYPE_IGPU=2)
def get_device_info():
    return [dict(name=name, description="", memory_total=9, memory_free=9, type=1) for name in {devices!r}]
def CommonParams():
    return types.SimpleNamespace(model=types.SimpleNamespace())
class Server:
    def __init__(self, parameters):
        self.fault = os.environ.get("GGML_STAND_IN_FAULT") if parameters.n_gpu_layers else None
    def handle_completions(self, request):
        if self.fault == "crash":
            os.abort()
        step = dict(id=2 if self.fault else 1, top_logprobs=[dict(id=1, logprob=0), dict(id=2, logprob=-9)])
        return dict(choices=[dict(logprobs=dict(content=[step] * request["n_predict"]))])
__version__ = "2026.1"
"""
DEVICES = {"cu128": ["CUDA0"], "cu132": ["CUDA0"], "rocm-7.2.4": ["ROCm0"], "vulkan": ["Vulkan0"], "rocm-6.4.1": []}


def publish(index, name, version, files, requires="", entry_points=""):
    info = f"{name.replace('-', '_')}-{version}.dist-info"
    files = files | {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n" + f"Requires-Dist: {requires}\n" * bool(requires),
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": entry_points,
    }
    path = index / name / info.replace(".dist-info", "-py3-none-any.whl")
    path.parent.mkdir(parents=True)
    with zipfile.ZipFile(path, "w") as wheel:
        for each, content in (files | {f"{info}/RECORD": "".join(f"{each},,\n" for each in (*files, f"{info}/RECORD"))}).items():
            wheel.writestr(each, content)
    path.with_name("index.html").write_text(f'<!DOCTYPE html><a href="{path.name}">{path.name}</a>')
    return path


@pytest.fixture(scope="module")
def index(tmp_path_factory):
    index = tmp_path_factory.mktemp("index")
    for build, devices in {"usual": [], **DEVICES}.items():
        version = "2026.1+cu132" if build == "cu132" else "2026.1"  # an exact pin also admits a local version
        publish(index / build, "xllamacpp", version, {"xllamacpp/__init__.py": ENGINE.format(build=build, devices=devices)})
    subprocess.run(["cc", "-shared", "-Wl,-soname,libcudart.so.0", "-x", "c", os.devnull, "-o", index / "runtime"], check=True)
    for suffix, version, folder in (("-cu12", "12.8", "cuda_runtime"), ("", "13.2", "cu13")):
        publish(
            index / "usual",
            f"nvidia-cuda-runtime{suffix}",
            version,
            {f"nvidia/{folder}/lib/libcudart.so.0": (index / "runtime").read_bytes()},
        )
        publish(index / "usual", f"nvidia-cublas{suffix}", version, {})
    pip = importlib.metadata.distribution("pip")  # pipx installs it into an environment of its own
    files = {str(each): each.read_binary() for each in pip.files if each.parts[0] == "pip" and each.suffix != ".pyc"}
    publish(index / "usual", "pip", pip.version, files)
    files = {"zz_roost.pth": f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"}
    entry_points = importlib.metadata.distribution("roost-serving").read_text("entry_points.txt")
    publish(index / "usual", "roost-serving", "1", files, "xllamacpp==2026.1", entry_points)
    return index


def install(installer, folder, index, environment):
    """Install the stand-in for Roost, and return its Python."""
    wheel = next(index.glob("usual/roost-serving/*.whl"))
    commands = {
        "pip": [[sys.executable, "-m", "venv", folder / "roost-serving"], [folder / "roost-serving/bin/pip", "install", wheel]],
        "pipx": [["pipx", "install", "--backend=pip", "--python", sys.executable, wheel]],
        "uv tool": [["uv", "tool", "install", "--python", sys.executable, wheel]],
    }
    for command in commands[installer]:
        subprocess.run(command, env=environment, check=True, timeout=HANG_TIMEOUT_S)
    return folder / ("venvs" if installer == "pipx" else "") / "roost-serving/bin/python"


@pytest.mark.slow
@pytest.mark.parametrize("installer", ["uv tool", "pip", "pipx"])
@pytest.mark.sweep(1)
def test_each_driver_gets_its_build_and_a_failed_check_puts_the_previous_one_back(installer, index, tmp_path):
    environment = {name: value for name, value in clean_environment().items() if not name.startswith(("PIP_", "UV_"))}
    environment |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PIP_CONFIG_FILE": os.devnull, "UV_NO_CONFIG": "1"}
    environment |= dict.fromkeys(("PIP_INDEX_URL", "UV_DEFAULT_INDEX"), (index / "usual").as_uri())
    environment |= dict.fromkeys(("HOME", "PIPX_HOME", "UV_TOOL_DIR"), str(tmp_path))
    python = install(installer, tmp_path, index, environment)
    if installer != "uv tool":  # a company's mirror, whose CPU build pip would prefer
        mirrored = publish(tmp_path / "mirror", "xllamacpp", "2026.1", {"xllamacpp/__init__.py": ENGINE.format(build="usual", devices=[])})
        mirrored.rename(mirrored.with_name(mirrored.name.replace("-py3-", "-1-py3-")))
        (tmp_path / "pip.conf").write_text(f"[global]\nfind-links = {mirrored.parent}\n")
        environment["PIP_CONFIG_FILE"] = str(tmp_path / "pip.conf")

    def build_after(driver, *flags, code=0):
        command = [python, "-m", "roost.cli", "install-gpu", "--index", index.as_uri(), *flags]
        done = subprocess.run(
            command, env=environment | driver, input="", capture_output=True, text=True, check=False, timeout=HANG_TIMEOUT_S
        )
        assert done.returncode == code, done.stdout + done.stderr
        assert ("runpip" in done.stdout, "uv pip" in done.stdout) == (installer == "pipx", installer == "uv tool")
        [file] = python.parents[1].glob("lib/*/site-packages/xllamacpp/__init__.py")
        assert len(list(file.parents[1].glob("xllamacpp*"))) == 2
        built = file.read_text().split("'")[1]
        file.write_text(ENGINE.format(build="usual", devices=[]))
        return built

    def rocm(version):
        (tmp_path / version / ".info").mkdir(parents=True)
        (tmp_path / version / ".info/version").write_text(version)
        return {"ROCM_PATH": str(tmp_path / version)}

    def nvidia(version):
        gpus = StandInGpus(tmp_path / str(version), [100 * MB], llama_cpp=False)
        (gpus.folder / "settings.json").write_text(json.dumps(gpus.settings | {"cuda_version": version}))
        return gpus.environment

    assert build_after(rocm("7.1.0"), code=1) == "usual"  # nobody has confirmed it
    assert build_after(rocm("6.4.1"), "--yes", code=1) == "usual"  # this build finds no GPU
    assert build_after(rocm("7.2.4"), "--yes") == "rocm-7.2.4"
    assert build_after({"VK_DRIVER_FILES": "icd.json"}, "--yes") == "vulkan"
    assert build_after(nvidia(12080), "--yes") == "cu128"
    assert build_after(nvidia(13020), "--yes", "--build=cu132") == "cu132"
    for fault in ("crash", "garbage"):
        assert build_after({"VK_DRIVER_FILES": "icd.json", "GGML_STAND_IN_FAULT": fault}, "--yes", code=1) == "usual"


@pytest.mark.parametrize(
    ("version", "capability", "build"),
    [
        *[(12020, capability, None) for capability in ((6, 1), (7, 0), (7, 5), (8, 0), (9, 0))],
        *[(12080, capability, "cu128") for capability in ((6, 1), (7, 5), (8, 0), (12, 0))],
        (12020, (8, 6), "cu128"),
        (13020, (12, 0), "cu128"),
        (13000, (12, 1), "cu132"),
        (11080, (8, 9), None),
    ],
)
def test_an_nvidia_gpu_gets_a_build_that_its_driver_can_run_on_it_or_an_error(version, capability, build, tmp_path, monkeypatch):
    gpus = StandInGpus(tmp_path / "gpus", [100 * MB], llama_cpp=False)
    (gpus.folder / "settings.json").write_text(json.dumps(gpus.settings | {"cuda_version": version, "capability": capability}))
    gpus.install(monkeypatch)
    if build:
        assert choose_build({}, tmp_path)[0] == build
    else:
        with pytest.raises(InvalidField, match="update"):
            choose_build({}, tmp_path)


@pytest.mark.parametrize(
    ("rocm", "target", "variables", "build"),
    [
        ("6.4.1", 110000, {}, "rocm-6.4.1"),
        ("6.4.1", 120001, {}, "vulkan"),
        ("7.2.0", 120001, {}, "rocm-7.2.4"),
        ("7.2.0", 90010, {}, "vulkan"),
        ("7.2.0", 110003, {}, "vulkan"),
        ("7.2.0", 110003, {"HSA_OVERRIDE_GFX_VERSION": "11.0.0"}, "rocm-7.2.4"),
    ],
)
def test_an_amd_gpu_gets_a_rocm_build_only_if_that_has_code_for_it(rocm, target, variables, build, tmp_path):
    nodes = "sys/class/kfd/kfd/topology/nodes"
    files = {"opt/rocm/.info/version": rocm} | {
        f"{nodes}/{at}/properties": f"gfx_target_version {each}\n" for at, each in enumerate((0, target))
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    assert choose_build(variables, tmp_path)[0] == build
