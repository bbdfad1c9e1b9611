"""Render the systemd units that keep `roost init` and `roost join` running. deploy/systemd has an example of each."""

from collections.abc import Mapping, Sequence
from typing import Final

from roost.cli.local.login_units import unit_command, unit_word
from roost.cli.local.state_database import DATABASE_VARIABLE

_DESCRIPTIONS: Final = {"init": "Roost coordinator, gateway and enrolment server", "join": "Roost worker"}
_SERVICE_VARIABLES: Final = ("ROOST_COORDINATOR_", "ROOST_GATEWAY_", "ROOST_GOSSIP_", "ROOST_WORKER_", "ROOST_MODEL")
_UNIT: Final = """\
[Unit]
Description={description}
Wants=network-online.target
After=network-online.target

[Service]
Type=exec
User={user}
# CUDA needs device files, which its setuid helper cannot create under NoNewPrivileges. A machine without the helper skips this.
ExecStartPre=-+/usr/bin/nvidia-modprobe -c 0 -u
ExecStart={command}
{environment}# Settings such as ROOST_WORKER_MEMORY, HF_TOKEN, or a PATH that finds your model servers.
EnvironmentFile=-/etc/default/roost
Restart=always
RestartSec=10
# Exit code 2 needs an operator: the settings are invalid, or the machine is not a member of a cluster.
RestartPreventExitStatus=2
# Only the main process gets SIGTERM. It lets running requests finish, then stops the other processes.
KillMode=mixed
# It kills a process that outlasts its own drain timeout (the gateway's is 20 minutes), so a limit here could only cut requests.
TimeoutStopSec=infinity
# If the kernel kills a model that runs out of memory, the other processes go on.
OOMPolicy=continue
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=full
ProtectKernelTunables=yes
RestrictSUIDSGID=yes

[Install]
WantedBy=multi-user.target
"""


def systemd_unit(
    subcommand: str, program: Sequence[str], folder: str, user: str, flags: Sequence[str] = (), variables: Mapping[str, str] | None = None
) -> str:
    """Render the unit for the subcommand "init" or "join". `program` is the command line of `roost`, and `folder` the state folder.

    Those of the environment `variables` that configure a service are copied into the unit, except the database's URL:
    every user can read a unit.
    """
    command = unit_command([*program, subcommand, "--dir", folder, *flags])
    copied = {name: value for name, value in (variables or {}).items() if name != DATABASE_VARIABLE}
    settings = sorted(f"{name}={value}" for name, value in copied.items() if name.startswith(_SERVICE_VARIABLES))
    environment = "".join(f"Environment={unit_word(setting)}\n" for setting in settings)
    return _UNIT.format(description=_DESCRIPTIONS[subcommand], user=user, command=command, environment=environment)
