"""A stand-in for an installation of vLLM and LMCache, with only what a spare and the LMCache server touch.

`StandInVllm` writes the packages and the `vllm` script, and their modules call `load`. As in vLLM's source, `vllm serve` spawns its engine
unless a variable says otherwise, and the CPU platform overwrites that variable. The server is `stand_in_server.py`, whose responses show
the outcome as STAND_IN_METHOD. A file in the folder `faults` switches on the fault of its name.
"""

import argparse
import importlib.abc
import importlib.machinery
import json
import os
import runpy
import signal
import socket
import socketserver
import sys
import threading
import types
from http.server import BaseHTTPRequestHandler
from pathlib import Path

METHOD = "VLLM_WORKER_MULTIPROC_METHOD"
SCRIPT = "import sys\nfrom vllm.entrypoints.cli.main import main\nif __name__ == '__main__':\n    sys.exit(main())\n"
CONFIG = '{"architectures": ["LlamaForCausalLM"]}'
PACKAGES = ("vllm", "torch", "transformers", "lmcache", "uvicorn", "zmq")


class StandInVllm:
    def __init__(self, folder, version="0.32.0", packages=PACKAGES):
        self.folder, self.site, self.program = folder, folder / "site", folder / "bin/vllm"
        for name in packages:
            (self.site / name).mkdir(parents=True)
            (self.site / name / "__init__.py").write_text(
                f"import runpy\nrunpy.run_path({__file__!r})['load'](__name__, {str(folder)!r})\n"
            )
        (self.site / f"vllm-{version}.dist-info").mkdir()
        (self.site / f"vllm-{version}.dist-info/METADATA").write_text(f"Metadata-Version: 2.1\nName: vllm\nVersion: {version}\n")
        self.write_program(self.program, f"#!{sys.executable} -S\n{SCRIPT}")
        (folder / "faults").mkdir()

    @staticmethod
    def write_program(path, text):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
        return path

    def fault(self, name):
        (self.folder / "faults" / name).touch()

    def entry(self, name, more="", *, size="2GB", program=None):
        weights = self.folder / name / "model.safetensors"
        weights.parent.mkdir(exist_ok=True)
        weights.write_text("weights")
        weights.with_name("config.json").write_text(CONFIG)
        env = {"PYTHONPATH": self.site, "STAND_IN": self.folder, "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
        options = "".join(f'options.env.{key} = "{value}"\n' for key, value in env.items() if f"env.{key}" not in more)
        head = f'[models.{name}]\npreset = "vllm"\nsource = "path:{weights.parent}"\nsize = "{size}"\n'
        return f'{head}options.program = "{program or self.program}"\noptions.stop_timeout_s = 0.5\n{options}{more}\n'

    def pids(self, event):
        """Return the processes that have got as far as "import", "serve" or "lmcache", oldest first."""
        file = self.folder / f"{event}.log"
        return [int(line) for line in file.read_text().split()] if file.exists() else []


def flag(name, default=None):
    return sys.argv[sys.argv.index(name) + 1] if name in sys.argv else default


def negotiate_chunk_size():
    """Tell the LMCache server the model's block size. The real one logs a refusal and sends no reply, so vLLM does not learn why."""
    settings = json.loads(flag("--kv-transfer-config")).get("kv_connector_extra_config", {})
    if "lmcache.mp.port" in settings:
        with socket.socket(socket.AF_UNIX) as link:
            link.connect(f"{settings['lmcache.mp.host']}:{settings['lmcache.mp.port']}".removeprefix("ipc://"))
            link.sendall(flag("--block-size", "16").encode())
            if not link.recv(1):
                sys.exit("ConnectionError: the LMCache server did not respond")


def serve_negotiations(listener):
    """Let the first model choose the chunk size, as LMCache's `negotiate_chunk_size` does."""
    chosen, least = 0, int(flag("--chunk-size"))
    while True:
        with listener.accept()[0] as link:
            block = int(link.recv(16))
            chosen = chosen or least + -least % block
            if chosen % block:
                print(f"ValueError: LMCache chunk size {chosen} must be a multiple of required chunk alignment {block}.", flush=True)
            else:
                link.sendall(b".")


class UvicornConfig:
    def __init__(self, host, uds=None):
        self.host, self.uds = host, uds


class ZmqSocket:
    def bind(self, url):
        path = Path(url.partition("ipc://")[2])
        path.unlink(missing_ok=True)
        return socket.create_server(str(path), family=socket.AF_UNIX)


def load(package, folder):
    def has(fault):
        return Path(folder, "faults", fault).exists()

    def record(event):
        with Path(folder, f"{event}.log").open("a") as file:
            file.write(f"{os.getpid()}\n")

    def serve():
        os.environ.setdefault(METHOD, "spawn")
        if not is_cuda:
            os.environ[METHOD] = "spawn"
        os.environ["STAND_IN_METHOD"] = method = variables[METHOD]()
        record("serve")
        if "--enforce-eagre" in sys.argv:
            argparse.ArgumentParser("vllm").error("unrecognized arguments: --enforce-eagre")
        if method == "fork" and has("fork_fails"):
            sys.exit("RuntimeError: Cannot re-initialize CUDA in forked subprocess")
        if method == "fork" and has("fork_hangs"):
            threading.Event().wait()
        while method == "fork" and has("fork_spins"):
            pass
        if method == "fork" and has("fork_crashes_later"):
            os.environ["STAND_IN_CRASHES"] = "1"
        if "--kv-transfer-config" in sys.argv and has("connector_fails"):
            sys.exit("ValueError: this model does not support the connector")
        if "--kv-transfer-config" in sys.argv:
            negotiate_chunk_size()
        if "--enable-lora" in sys.argv:
            runpy.run_path(str(Path(__file__).with_name("lora_stand_in.py")))
        sys.argv[1:1] = ["0"]
        runpy.run_path(str(Path(__file__).with_name("stand_in_server.py")))

    def serve_cache():
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200 if self.path == "/healthcheck" else 404)
                self.end_headers()

            def log_message(self, *_):
                pass

        path = sys.modules["uvicorn"].Config(host=flag("--http-host")).uds
        Path(path).unlink(missing_ok=True)
        server = socketserver.UnixStreamServer(path, Handler)
        listener = sys.modules["zmq"].Socket().bind(f"tcp://{flag('--host')}:{flag('--port')}")
        threading.Thread(target=serve_negotiations, args=(listener,), daemon=True).start()
        Path(folder, "lmcache.json").write_text(json.dumps({"argv": sys.argv, "env": dict(os.environ)}))
        record("lmcache")
        server.serve_forever()

    is_cuda = os.environ.get("CUDA_VISIBLE_DEVICES", "-1") not in ("", "-1")
    variables = {METHOD: lambda: os.environ.get(METHOD, "fork")}
    contents = {
        "vllm.entrypoints.cli.main": {"main": serve},
        "vllm.envs": {"environment_variables": variables},
        "vllm.platforms": {
            "current_platform": types.SimpleNamespace(
                is_cpu=lambda: not is_cuda, is_cuda=lambda: is_cuda, register_triton_kernel_overrides=lambda: None
            )
        },
        "lmcache.cli.main": {"main": serve_cache},
    }

    class Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
        def find_spec(self, name, *_):
            if name == "vllm.v1.core" and has("module_has_moved"):
                return None
            return importlib.machinery.ModuleSpec(name, self, is_package=True) if name.startswith(f"{package}.") else None

        def exec_module(self, module):
            vars(module).update(contents.get(module.__name__, {}))
            if module.__name__ == "vllm.v1.engine.core" and has("import_hangs"):  # a plain start of the stand-in does not import it
                signal.raise_signal(signal.SIGSTOP)
            if module.__name__ == "vllm.v1.engine.core" and has("import_fails"):
                raise ModuleNotFoundError(name="a_dependency")

    sys.meta_path.append(Finder())
    if package == "uvicorn":
        sys.modules[package].Config = UvicornConfig
    if package == "zmq":
        sys.modules[package].Socket = ZmqSocket
    if package == "torch":
        sys.modules[package].cuda = types.SimpleNamespace(is_initialized=lambda: has("import_initialises_cuda"))
    if package == "vllm":
        os.environ["STAND_IN_IMPORTED_FOR"] = os.environ.get("CUDA_VISIBLE_DEVICES", "")
        record("import")
