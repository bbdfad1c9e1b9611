"""Turn a model's settings into its server's command line and environment on this worker, and start a process from them."""

import shutil
import sysconfig
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from os import defpath, pathsep
from pathlib import Path
from typing import Final

from roost.cluster.model_spec import GpuSetup, ModelSpec
from roost.cluster.models.sources import hub_file, is_hub_repository
from roost.worker.engines.command.command_line import CommandLine, can_use_plugin, host_of, preset_of, revision_of, server_kind
from roost.worker.engines.command.cpu_memory import cpu_fraction, visible_ram_bytes
from roost.worker.engines.command.environment import server_environment
from roost.worker.engines.command.server_process import ServerProcess
from roost.worker.engines.context import EngineContext
from roost.worker.engines.gguf.memory import ALL_LAYERS
from roost.worker.engines.logs import ModelLog
from roost.worker.engines.process.spinning import with_short_spin

DEFAULT_STOP_TIMEOUT_S: Final = 10.0
DEFAULT_MAX_ADAPTERS: Final = 32
DEFAULT_MAX_LORA_RANK: Final = 64
BATCH_ADAPTERS: Final = 8  # LoRA adapters in one batch; the server reserves GPU memory for each
PYTHON_SITE: Final = str(Path(__file__).absolute().with_name("python_site"))
VLLM_PLUGIN: Final = str(Path(__file__).absolute().parent / "vllm/plugin")
MAX_VARIABLE_BYTES: Final = 100_000  # Linux takes 128 KiB
_TEMPLATE_VARIABLE: Final = "LLAMA_ARG_CHAT_TEMPLATE"
_TEMPLATE_SETTINGS: Final = frozenset(
    {"--chat-template", "--chat-template-file", "--no-jinja", _TEMPLATE_VARIABLE, f"{_TEMPLATE_VARIABLE}_FILE"}
)


@dataclass(frozen=True, slots=True)
class Launch:
    """All that is fixed once a server's process exists, apart from its arguments."""

    program: str
    environment: Mapping[str, str]
    stop_timeout_s: float
    is_confined: bool
    stop_command: tuple[str, ...] = ()

    @property
    def installation(self) -> tuple[str, str]:
        """What tells one installed program from another: its name, and the search path."""
        return self.program, self.environment["PATH"]

    def start(
        self, arguments: Sequence[str], log: ModelLog, held: ExitStack, *, launcher: Sequence[str] = (), descriptors: Sequence[int] = ()
    ) -> ServerProcess:
        """Start the program, through `launcher` if there is one. Close `held` after the process has ended. Raises OSError."""
        folder = None
        if self.is_confined:  # a server takes ORG/REPO for a folder if its working folder has one of that name
            folder = held.enter_context(tempfile.TemporaryDirectory(prefix="roost-server-", ignore_cleanup_errors=True))
        line = CommandLine((self.program, *arguments), self.stop_command, {}, "", "")
        process = ServerProcess(line, self.environment, self.stop_timeout_s, log, folder, launcher=launcher, descriptors=descriptors)
        if folder is not None:
            process.remove_if_orphaned(Path(folder))
        return process


def launch_of(spec: ModelSpec, line: CommandLine, context: EngineContext) -> Launch:
    """Return how to start the server of a command line whose placeholders are filled in."""
    threads = dict.fromkeys(preset_of(spec).thread_variables, str(_threads(spec, context)))
    environment, program = {**threads, **environment_of(spec, line, context)}, line.command[0]
    if server_kind(spec) not in ("vllm", "sglang"):  # these bind and tune their own threads
        environment = with_short_spin(environment)
    if spec.is_confined:
        program = str(Path(shutil.which(program, path=environment["PATH"]) or program).absolute())
    stop_timeout_s = float(spec.options.get("stop_timeout_s", DEFAULT_STOP_TIMEOUT_S))
    return Launch(program, environment, stop_timeout_s, spec.is_confined, line.stop_command)


def fraction_text(fraction: float) -> str:
    return f"{fraction:.6f}"


def placeholder_values(spec: ModelSpec, context: EngineContext, file: Path | None, port: int, key: str) -> dict[str, str]:
    """Return the values to substitute for the placeholders, such as `{port}`, in the server's command line."""
    repository = hub_file(spec.source) if file is None and is_hub_repository(spec.source) else None
    on_hub = repository.repository if repository else ""
    setup = spec.gpu_setup or GpuSetup()
    values = {
        "host": host_of(spec),
        "port": port,
        "socket": "",
        "name": spec.name,
        "file": file.absolute() if file else on_hub,
        "revision": revision_of(spec) if repository else "main",
        "devices": ",".join(setup.devices),
        "gpus": len(setup.devices),
        "gpu_fraction": fraction_text(setup.fraction),
        "cpu_fraction": fraction_text(cpu_fraction(context.allowed_bytes(spec), visible_ram_bytes())),
        "gpu_layers": setup.layers or (ALL_LAYERS if setup.devices else 0),
        "gpu_split": ",".join(map(str, setup.split)),
        "max_adapters": max_adapters(spec),
        "batch_adapters": min(BATCH_ADAPTERS, max_adapters(spec)),
        "max_lora_rank": _max_lora_rank(spec),
        "key": key,
        "threads": _threads(spec, context),
        "parallel": spec.max_parallel,
        "context": spec.context_tokens,
        "total_context": spec.total_context_tokens,
        "slot_folder": "",
    }
    return {name: str(value) for name, value in values.items()}


def environment_of(spec: ModelSpec, line: CommandLine, context: EngineContext) -> Mapping[str, str]:
    """Build a model server's environment variables: those that it needs of the worker's, plus those configured for the model."""
    path = _with_folders_of(line.command[0], pathsep.join((context.environment.get("PATH", defpath), sysconfig.get_path("scripts"))))
    worker = {**context.environment, "PATH": path, "PYTHONUNBUFFERED": "1"}
    environment = {"PATH": path, **server_environment(spec, line, worker, context.key_variables())}
    if server_kind(spec) in ("sglang", "transformers"):
        environment["PYTHONPATH"] = pathsep.join(filter(None, (PYTHON_SITE, environment.get("PYTHONPATH"))))
    if can_use_plugin(spec):
        environment["PYTHONPATH"] = pathsep.join(filter(None, (environment.get("PYTHONPATH"), VLLM_PLUGIN)))
    return environment


def with_chat_template(spec: ModelSpec, line: CommandLine, template: str, context: EngineContext) -> CommandLine:
    """Give llama-server a chat template to use instead of its file's, unless `template` is empty or the user has chosen one."""
    names = {*(word.replace("_", "-") for word in line.command), *environment_of(spec, line, context)}
    if names & _TEMPLATE_SETTINGS or "\0" in template or not 0 < len(template.encode(errors="replace")) <= MAX_VARIABLE_BYTES:
        return line
    return replace(line, env={**line.env, _TEMPLATE_VARIABLE: template})


def max_adapters(spec: ModelSpec) -> int:
    """Return how many LoRA adapters the model's server keeps in memory."""
    return int(spec.options.get("max_adapters", DEFAULT_MAX_ADAPTERS))


def _threads(spec: ModelSpec, context: EngineContext) -> int:
    return int(spec.options.get("threads", context.threads))


def _max_lora_rank(spec: ModelSpec) -> int:
    """Return `options.max_lora_rank`, rounded up to a value that the server accepts."""
    wanted, lora = int(spec.options.get("max_lora_rank", DEFAULT_MAX_LORA_RANK)), preset_of(spec).adapters
    return next((rank for rank in (lora.ranks if lora else ()) if rank >= wanted), wanted)


def _with_folders_of(program: str, path: str) -> str:
    """Add a program's folder to the search path `path`, because servers run the tools that are installed beside them, such as ninja.

    The folder of a virtual or conda environment comes first, as if it were activated. A link, as pipx makes, is followed.
    """
    folders = path.split(pathsep)
    if found := shutil.which(program, path=path):
        for folder in (Path(found).resolve().parent, Path(found).absolute().parent):
            is_environment = any((folder.parent / name).exists() for name in ("pyvenv.cfg", "conda-meta"))
            folders.insert(0 if is_environment else len(folders), str(folder))
    return pathsep.join(dict.fromkeys(folders))
