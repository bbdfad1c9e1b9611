"""Recognize the command lines of which a worker can run only one at a time."""

import re
from collections.abc import Mapping, Sequence
from typing import Final

_CONTAINER_NAME: Final = re.compile(r"--(?:name|cidfile)[= ]+(\S+)")
_PUBLISHED: Final = re.compile(r"(?: -p|--publish)[= ]+(\S+):\d+")
_FIXED_PORT: Final = re.compile(r"(?:[-_](?:port|PORT)[= ]+|--dist-init-addr[= ]+\S+:)[1-9]")
_CHOSEN_GPUS: Final = re.compile(r"(?:_VISIBLE_DEVICES[= ]+|--gpus[= ]+\W*device=|--device[= ]+nvidia\.com/gpu=(?!all))(\S+)")


def is_single_server(command: Sequence[str], stop_command: Sequence[str], options: Mapping[str, object]) -> bool:
    """Return whether a second server would take the first one's container name, GPUs or a port, or be stopped with it."""
    variables = [f"{name}={value}" for name, value in options.items() if name.endswith(("_VISIBLE_DEVICES", "_PORT"))]
    line = " ".join([*command, *variables])
    published = _PUBLISHED.findall(line)
    if any("{port}" not in each for each in [*published, *_CONTAINER_NAME.findall(line)]):
        return True
    if not published and _FIXED_PORT.search(line):  # a container that publishes ports has its others to itself
        return True
    if any("{devices}" not in gpus and not gpus.startswith("-") for gpus in _CHOSEN_GPUS.findall(line)):
        return True
    return bool(stop_command) and not any("{port}" in word for word in stop_command)
