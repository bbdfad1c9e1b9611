"""Adapt the variables that Docker Compose passes on to the container that received them.

Compose cannot tell `.env` from the user's shell, whose paths and loopback addresses mean nothing in a container.
"""

import os
import re
import socket
import sys
from collections.abc import Iterator, MutableMapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

COMPOSE_VARIABLE: Final = "ROOST_IN_COMPOSE"
PROXY_VARIABLES: Final = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "http_proxy", "https_proxy", "all_proxy")
NO_PROXY_VARIABLES: Final = ("no_proxy", "NO_PROXY")
READ_PATH_VARIABLES: Final = ("HF_TOKEN_PATH", "REQUESTS_CA_BUNDLE", "SSL_CERT_DIR", "SSL_CERT_FILE")
CACHE_PATH_VARIABLES: Final = ("HF_HOME", "HF_HUB_CACHE")
_COLLECTOR_VARIABLES: Final = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
_CATALOGUE_VARIABLES: Final = ("ROOST_COORDINATOR_MODELS", "ROOST_GOSSIP_MODELS", "ROOST_WORKER_MODELS")
# Overrides mount their catalogue at either path. The images and the GPU file have one at the second, so the first has precedence.
MOUNTED_CATALOGUE: Final = "/etc/roost/models.toml"
DEFAULT_CATALOGUE: Final = "/catalogue/models.toml"
_TMPFS: Final = Path("/tmp")  # noqa: S108 - it is too small for a model, and takes RAM
_DIRECT_HOSTS: Final = ("localhost", "127.0.0.1", "host.docker.internal")
_LOOPBACK_URL: Final = re.compile(r"(?:^|[/@])(?:localhost|127(?:\.\d+){3}|0\.0\.0\.0|\[::1\]):(?P<port>\d+)")
_UNSUPPORTED_PROXIES: Final = ("socks://", "socks4://", "socks4a://")  # GNOME exports the first. With any, huggingface_hub fails.
_IPV6_RANGE: Final = re.compile(r"[\da-fA-F]*:[\da-fA-F:]*/\d+")


def adapt_to_compose(environment: MutableMapping[str, str] = os.environ) -> None:
    """Adapt `environment` if Compose has started this container. Print a warning for each variable that is removed."""
    if not environment.get(COMPOSE_VARIABLE):
        return
    for name, why in list(unusable_variables(environment)):
        sys.stderr.write(f"Warning: {name} is ignored, because {why}.\n")
        del environment[name]
    if any(environment.get(name) for name in (*PROXY_VARIABLES, *NO_PROXY_VARIABLES)):
        _bypass_proxy_for_containers(environment)
    for name in _CATALOGUE_VARIABLES:
        if name in environment:
            environment[name] = catalogue_path(environment[name])


def catalogue_path(given: str) -> str:
    """Return the catalogue that a service reads if its setting is `given`."""
    if given == MOUNTED_CATALOGUE and not Path(given).exists():
        return DEFAULT_CATALOGUE
    return given


def unusable_variables(environment: MutableMapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each variable that describes the host and not this container, with the reason."""
    for name, value in environment.items():
        if name in (*PROXY_VARIABLES, *_COLLECTOR_VARIABLES) and _is_on_hosts_loopback(value):
            yield name, "a container cannot reach the host's loopback; give the host's network address, or host.docker.internal"
        elif name in PROXY_VARIABLES and value.lower().startswith(_UNSUPPORTED_PROXIES):
            yield name, "a proxy's URL must start with http://, https://, socks5:// or socks5h://"
        elif name in READ_PATH_VARIABLES and not any(map(os.path.exists, value.split(os.pathsep))):
            yield name, f"the container has no {value!r}; put it in the folder of models, which is /my-models there"
        elif name in CACHE_PATH_VARIABLES and not _can_hold_cache(value):
            yield name, f"the container cannot keep files in {value!r}; choose a folder in /var/lib/roost/models"


def _is_on_hosts_loopback(url: str) -> bool:
    found = _LOOPBACK_URL.search(url)
    if found is None:
        return False
    try:
        socket.create_connection(("127.0.0.1", int(found["port"])), timeout=1).close()  # succeeds with `network_mode: host`
    except OSError, OverflowError:
        return True
    return False


def _can_hold_cache(folder: str) -> bool:
    path = Path(os.path.expanduser(folder)).absolute()  # noqa: PTH111 - Path's may raise
    nearest = next(each for each in (path, *path.parents) if os.path.exists(each))  # noqa: PTH110 - likewise
    if nearest == _TMPFS:
        return False
    return bool(folder) and (nearest == path or os.access(nearest, os.W_OK))


def _bypass_proxy_for_containers(environment: MutableMapping[str, str]) -> None:
    """Add this container, and a hub mirror or trace collector that is a Compose service, to NO_PROXY.

    Roost's own gRPC channels and its calls to private model servers never use a proxy. The libraries that it uses need this list.
    """
    listed = [entry for name in NO_PROXY_VARIABLES for entry in environment.get(name, "").replace(",", " ").split()]
    # huggingface_hub creates no client if the list has an IPv6 range or an address in brackets, even without a proxy.
    listed = [_without_brackets(entry) for entry in listed]
    listed = [entry for entry in listed if not _IPV6_RANGE.fullmatch(entry)]
    hosts = (_host_of(environment.get(name, "")) for name in ("HF_ENDPOINT", *_COLLECTOR_VARIABLES))
    services = [host for host in hosts if host and "." not in host]
    direct = "*" if "*" in listed else ",".join(dict.fromkeys([*listed, *_DIRECT_HOSTS, *services]))
    for name in NO_PROXY_VARIABLES:
        environment[name] = direct


def _without_brackets(entry: str) -> str:
    return entry[1:].partition("]")[0] if entry.startswith("[") else entry


def _host_of(url: str) -> str:
    try:
        return urlsplit(url if "//" in url else f"//{url}").hostname or ""
    except ValueError:  # the library that reads the URL reports it
        return ""
