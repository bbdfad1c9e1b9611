"""The models.toml options of the `openai` engine, which proxies any HTTP route to an existing OpenAI-compatible server."""

from __future__ import annotations

from typing import Final
from urllib.parse import urlsplit

from roost.cluster.model_spec import EngineKind, ModelSpec
from roost.cluster.models.options import OptionRule
from roost.cluster.models.sources import bad_source
from roost.worker.engines.managed.endpoints import SERVER_ENDPOINTS

SERVER_OPTIONS: Final = {
    "api_key_env": OptionRule(),
    "timeout_s": OptionRule(0.1, 3600, is_whole=False),
    "check_timeout_s": OptionRule(0.01, 600, is_whole=False),
    "routes": OptionRule(),
}


def is_base_url(url: str) -> bool:
    """Return whether `url` is an HTTP URL to which API paths can be appended."""
    try:
        address = urlsplit(url)
        is_valid = bool(address.hostname) and address.port != 0  # reading `port` validates it
    except ValueError:  # port out of range, or a malformed IPv6 address
        return False
    return is_valid and url.startswith(("http:", "https:")) and not address.query and " " not in url


def _check(spec: ModelSpec) -> None:
    url, _, served_name = spec.source.partition("#")
    if not (is_base_url(url) and served_name):
        raise bad_source(spec.source, spec.engine, '"http://HOST:PORT/v1#MODEL" or "https://..."')


KIND: Final = EngineKind(
    factory="roost.worker.engines.openai.engine:create",
    check=_check,
    data_options=frozenset({"timeout_s", "check_timeout_s", "listing"}),
    options={
        **SERVER_OPTIONS,
        "listing": OptionRule(choices=("complete", "incomplete")),  # whether the server's model list has everything that it serves
        "residency": OptionRule(choices=("none", *SERVER_ENDPOINTS)),
    },
    routes=lambda _: None,
    default_limits=lambda _: (0, 64),
    is_external=True,
)
