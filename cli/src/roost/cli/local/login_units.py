"""Render what starts `roost serve` at login: a systemd user unit, or a launchd agent. No IO."""

import plistlib
import re
from collections.abc import Mapping, Sequence
from typing import Final

from roost.cli.local.state_database import DATABASE_VARIABLE
from roost.cluster.prefix import MAX_KEEP_S
from roost.infra.process.gpu_variables import GPU_PREFIXES

STOP_S: Final = round(MAX_KEEP_S) + 60
LABEL: Final = "roost.serve"
# These say where the models, the state, the GPUs and the model servers are. A login session has none of a shell's variables.
_COPIED: Final = re.compile(
    r"ROOST_(COORDINATOR_|GATEWAY_|WORKER_|MODEL).*|PATH|OLLAMA_MODELS|LLAMA_CACHE|XDG_(CACHE|STATE)_HOME|[A-Z]+_VISIBLE_DEVICES"
    r"|HF_(HOME|ENDPOINT|HUB_CACHE|HUB_OFFLINE)|HUGGINGFACE_HUB_CACHE|(DY)?LD_LIBRARY_PATH|(?i:(HTTPS?|ALL|NO)_PROXY)"
)
_SECRET_NAME: Final = re.compile(r"KEY|TOKEN|SECRET|PASSWORD")  # such as NVIDIA_API_KEY
_UNIT: Final = """\
# Save this as ~/.config/systemd/user/roost.service, and run: systemctl --user enable --now roost
[Unit]
Description=Roost, which serves this user's models

[Service]
Type=exec
WorkingDirectory=-{folder}
ExecStart={command}
{environment}# For secrets, such as HF_TOKEN.
EnvironmentFile=-%h/.config/roost/environment
Restart=on-failure
RestartSec=10
# Exit code 2 needs the user: a setting is invalid, or a port is taken.
RestartPreventExitStatus=2
# Only the main process gets SIGTERM, and it stops the models.
KillMode=mixed
# Keeping large conversations takes minutes.
TimeoutStopSec={stop_s}
# If the kernel kills a model that runs out of memory, Roost goes on.
OOMPolicy=continue

[Install]
WantedBy=default.target
"""


def systemd_user_unit(command: Sequence[str], variables: Mapping[str, str], folder: str) -> str:
    """Render the unit for a command line in a working `folder`, with those of the environment `variables` that it needs."""
    environment = "".join(f"Environment={unit_word(f'{name}={value}')}\n" for name, value in _needed(variables).items())
    folder = folder.replace("%", "%%").replace("\n", " ")
    return _UNIT.format(command=unit_command(command), environment=environment, folder=folder, stop_s=STOP_S)


def launchd_agent(command: Sequence[str], variables: Mapping[str, str], folder: str, home: str) -> str:
    """Render the agent's property list, like `systemd_user_unit`."""
    log_file = f"{home}/Library/Logs/roost.log"
    guarded = ("/Volumes/", *(f"{home}/{name}/" for name in ("Desktop", "Documents", "Downloads", "Library/Mobile Documents")))
    if f"{folder}/".startswith(guarded):  # macOS may deny these to an agent, which would then not start
        folder = home
    agent = {
        "Label": LABEL,
        "ProgramArguments": list(command),
        "EnvironmentVariables": _needed(variables),
        "WorkingDirectory": folder,
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ExitTimeOut": STOP_S,
        "ProcessType": "Interactive",  # launchd would otherwise throttle its CPU and disk
        "StandardOutPath": log_file,
        "StandardErrorPath": log_file,
    }
    return plistlib.dumps(agent).decode()


def _needed(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in sorted(variables.items()) if _is_copied(name) and not _may_be_secret(name, value)}


def _is_copied(name: str) -> bool:
    return _COPIED.fullmatch(name) is not None or name.startswith(GPU_PREFIXES)


def _may_be_secret(name: str, value: str) -> bool:
    """Anyone may read a unit. The state folder remembers the database's URL, and other secrets belong in the environment file."""
    if name.startswith(GPU_PREFIXES):
        return _SECRET_NAME.search(name) is not None
    return name == DATABASE_VARIABLE or (name.upper().endswith("_PROXY") and "@" in value)


def unit_command(words: Sequence[str]) -> str:
    """Quote a unit's command line, in which systemd also expands $."""
    return " ".join(unit_word(word).replace("$", "$$") for word in words)


def unit_word(word: str) -> str:
    """Quote one word of a unit's setting, in which systemd expands %."""
    if re.fullmatch(r"[\w./@+=:,-]+", word):
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return f'"{escaped}"'
