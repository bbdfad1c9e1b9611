"""Choose where a model's server listens, and the key that it demands, so that only its worker can call it."""

import secrets
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.models.preset_args import stated_key
from roost.infra.process.deployment import is_in_image
from roost.worker.engines.command import private_network
from roost.worker.engines.command.command_line import CommandLine, is_relayed, root_url_of, server_kind
from roost.worker.engines.command.environment import server_environment
from roost.worker.engines.command.ports import reserve_port
from roost.worker.engines.command.presets import PATH_KEY_FLAG
from roost.worker.engines.socket_folder import SOCKET_NAME, new_socket_folder
from roost.worker.engines.upstream.connections import authorization
from roost.worker.engines.upstream.server import SOCKET_URL, Server

KEY_BYTES: Final = 32
_KEY_VARIABLES: Final = {"vllm": "VLLM_API_KEY", "llama.cpp": "LLAMA_API_KEY"}


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerAddress:
    """The values of `{socket}`, `{port}` and `{key}`. The worker calls the socket if there is one. Paths begin with `secret_path`."""

    socket_path: str
    port: int
    key: str
    secret_path: str

    def launcher(self, spec: ModelSpec) -> tuple[str, ...]:
        """Return the words that precede the server's command."""
        if not is_relayed(spec):
            return ()
        place = private_network.IN_IMAGE if is_in_image() else private_network.ON_HOST
        return sys.executable, "-I", "-S", str(Path(private_network.__file__).absolute()), self.socket_path, str(self.port), place

    def server(self, spec: ModelSpec, served_name: str) -> Server:
        """Return the server as its clients need it."""
        root_url = SOCKET_URL if self.socket_path else root_url_of(spec, self.port)
        server = Server.of(spec, f"{root_url}{self.secret_path}/v1#{served_name}")
        return replace(server, socket_path=self.socket_path, secret_path=self.secret_path)


def reserve_address(
    spec: ModelSpec, template: CommandLine, environment: Mapping[str, str], held: ExitStack, config_args: Sequence[str] = ()
) -> ServerAddress:
    """Reserve what the command line's placeholders need, until `held` is closed. Raises ModelLoadFailed, OSError."""
    socket_path = str(new_socket_folder(held) / SOCKET_NAME) if template.uses("socket") or is_relayed(spec) else ""
    port = reserve_port(spec, held) if template.uses("port") or not socket_path else 0
    key = secrets.token_hex(KEY_BYTES)
    if (PATH_KEY_FLAG, "/{key}") in pairwise(template.command):
        return ServerAddress(socket_path=socket_path, port=port, key=key, secret_path=f"/{key}")
    own_key = authorization(spec, environment).get("Authorization", "").removeprefix("Bearer ")
    pasted_key = _pasted_key(spec, template, environment, config_args)
    return ServerAddress(socket_path=socket_path, port=port, key=pasted_key or own_key or key, secret_path="")


def _pasted_key(spec: ModelSpec, template: CommandLine, environment: Mapping[str, str], config_args: Sequence[str]) -> str:
    """Return the key that an entry makes its server demand, or "". The command line wins over its config, and both over a variable."""
    kind = server_kind(spec) or spec.preset
    if spec.command and not server_kind(spec):  # its flags may mean anything
        return ""
    words = [*config_args, *spec.command, *spec.args]
    variable = _KEY_VARIABLES.get(kind, "")
    if f"env.{variable}" in spec.options:
        words[:0] = ["--api-key", server_environment(spec, template, environment, ()).get(variable, "")]
    return stated_key(words, kind)
