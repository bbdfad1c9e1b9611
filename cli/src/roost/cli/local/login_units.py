"""Render what starts `roost serve` at login: a systemd user unit, or a launchd agent. No IO."""

from __future__ import annotations

import plistlib
import re
from collections.abc import Mapping, Sequence
from typing import Final

from roost.cli.local.state_database import DATABASE_VARIABLE
from roost.cluster.prefix import MAX_KEEP_S

STOP_S: Final = round(MAX_KEEP_S) + 60
LABEL: Final = "roost.serve"
# These say where the models, the state, the GPUs and the model servers are. A login session has none of a shell's variables.
_COPIED: Final = re.compile(
    r"ROOST_(COORDINATOR_|GATEWAY_|WORKER_|MODEL).*|PATH|OLLAMA_MODELS|LLAMA_CACHE|XDG_(CACHE|STATE)_HOME|[A-Z]+_VISIBLE_DEVICES"
    r"|HF_(HOME|ENDPOINT|HUB_CACHE|HUB_OFFLINE)|HUGGINGFACE_HUB_CACHE"
)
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
    """Leave out the database's URL, which may have a password. The state folder remembers it."""
    return {name: variables[name] for name in sorted(variables) if _COPIED.fullmatch(name) and name != DATABASE_VARIABLE}


def unit_command(words: Sequence[str]) -> str:
    """Quote a unit's command line, in which systemd also expands $."""
    return " ".join(unit_word(word).replace("$", "$$") for word in words)


def unit_word(word: str) -> str:
    """Quote one word of a unit's setting, in which systemd expands %."""
    if re.fullmatch(r"[\w./@+=:,-]+", word):
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return f'"{escaped}"'
