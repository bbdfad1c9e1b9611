"""The models.toml options of the `openai` engine, which proxies any HTTP route to an existing OpenAI-compatible server."""

from typing import Final
from urllib.parse import urlsplit

from roost.cluster.model_spec import EngineKind, ModelSpec
from roost.cluster.models.options import OptionRule
from roost.cluster.models.sources import bad_source
from roost.worker.engines.managed.endpoints import SERVER_ENDPOINTS

SERVER_OPTIONS: Final = {
    "api_key_env": OptionRule(meaning="The environment variable that holds the server's API key."),
    "timeout_s": OptionRule(
        0.1,
        3600,
        is_whole=False,
        meaning="The longest wait for output. Default: 600 within a stream; 3,600 for its first token or an unstreamed response.",
    ),
    "check_timeout_s": OptionRule(
        0.01,
        600,
        is_whole=False,
        meaning="How long a silent server has to show that it works. Default: 30 if the worker started it, which then restarts "
        "it; otherwise 5.",
    ),
    "routes": OptionRule(meaning='Further POST paths to forward, such as "/classify, /pooling". The JSON body must name the `model`.'),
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
        "listing": OptionRule(
            choices=("complete", "incomplete"), meaning="`incomplete` if the server also serves models that `/v1/models` omits."
        ),
        "residency": OptionRule(
            choices=("none", *SERVER_ENDPOINTS), meaning="The kind of running server in which the worker loads and unloads the model."
        ),
    },
    routes=lambda _: None,
    default_limits=lambda _: (0, 64),
    is_external=True,
)
