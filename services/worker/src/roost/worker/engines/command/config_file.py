"""Read the YAML file that vLLM and SGLang take with `--config`. Its settings come before those of the command line, which win."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import yaml

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.gpu_flags import parallel_flags_of
from roost.cluster.models.preset_args import unreachable_by
from roost.worker.engines.command.command_line import has_remote_workers, server_kind, template_of
from roost.worker.engines.server_flags import has_flag


def config_path(spec: ModelSpec) -> str:
    """Return the `--config` file of a model's server, or "". vLLM reads the file only if its name is a separate argument."""
    if server_kind(spec) not in ("vllm", "sglang"):
        return ""
    return next((value for flag, value in pairwise((*spec.command, *spec.args)) if flag == "--config"), "")


def read_config(spec: ModelSpec) -> list[str]:
    """Return the settings of a server's `--config` file as arguments. Raises ModelLoadFailed if they cannot work. Blocks."""
    path = Path(config_path(spec))
    try:
        settings = yaml.safe_load(path.read_bytes()) if path.is_file() else None
    except OSError, ValueError, yaml.YAMLError:  # the server will say what is wrong
        return []
    if not isinstance(settings, dict):  # the file may exist only in the server's container
        return []
    words = [word for key, value in settings.items() for word in _arguments(f"--{key}", value)]
    if flag := unreachable_by(words, has_socket=has_flag(template_of(spec).command, "--uds")):
        why = f"{path} has `{flag.removeprefix('--')}`, with which the worker could not call the server; remove that line"
        raise ModelLoadFailed(spec.name, why)
    if _needs_more_gpus(spec, words):
        why = f"{path} sets a pipeline or data-parallel size, for which the server would get no GPUs; move its parallel sizes to `args`"
        raise ModelLoadFailed(spec.name, why)
    return words


def _needs_more_gpus(spec: ModelSpec, config_args: list[str]) -> bool:
    """Return whether a config file multiplies the GPUs that a preset's server was given. The command line overrides its tensor size."""
    both = (*config_args, *spec.args)
    if spec.command or spec.footprint is None or not spec.footprint.gpus or has_remote_workers(replace(spec, args=both)):
        return False
    return parallel_flags_of((*both, "-tp", "1")).gpus > parallel_flags_of((*spec.args, "-tp", "1")).gpus


def _arguments(flag: str, value: object) -> list[str]:
    if isinstance(value, bool):
        return [flag] if value else []
    values = value if isinstance(value, list) else [value]
    return [flag, *map(str, values)] if values else []
