"""Ask the hub which commit and which content a name stands for now."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

import aiohttp

from roost.cluster.errors import RoostError
from roost.cluster.models.hub_choice import source_of
from roost.cluster.models.hub_pin import COMMIT, FILE_SHA256, HUB_NAME, pin_in
from roost.cluster.models.sources import hub_file, needs_file_choice
from roost.worker.model_files.download.hub_access import Uninspected, file_url, hub_headers, is_offline
from roost.worker.model_files.download.hub_names import choose_on_hub
from roost.worker.redirects import source_client

TIMEOUT_S = 3.0  # a model is added without a pin rather than late


def read_pin(source: str, environment: Mapping[str, str], config: str = "config.json") -> dict[str, str]:
    """Return the details that pin a source, or none if it is not on the hub or that serves no commits, as some mirrors do not. Blocks.

    `config` is a file that a repository of original weights has.
    """
    if not source.startswith("hf:") or is_offline(environment):
        return {}
    with suppress(Uninspected, RoostError, aiohttp.ClientError, OSError, UnicodeError):
        if needs_file_choice(source) and (chosen := choose_on_hub(source, environment)) is not None:
            source = source_of(hub_file(source), chosen)
        model = hub_file(source)
        file = replace(model, path=model.path or config)
        url = file_url(environment, file)
        client = source_client(url, TIMEOUT_S, hub_headers(environment), is_confined=False)
        client.redirects = ()  # the redirect itself has the headers
        headers = client.call_blocking("HEAD", url).response.headers
        sha256 = headers.get("x-linked-etag", "").strip('"') if model.path else ""
        pin = pin_in({COMMIT: headers.get("x-repo-commit"), FILE_SHA256: sha256})
        if pin is not None and client.call_blocking("HEAD", file_url(environment, replace(file, revision=pin.commit))).response.ok:
            return {COMMIT: pin.commit, FILE_SHA256: pin.sha256, HUB_NAME: source.lower()}
    return {}
