"""A proxy to any server that speaks the OpenAI completions API: vLLM, Ollama, llama-server and others.

Loading means checking that the server answers and lists the model. A server that falls silent in the middle of its work is asked
whether it still answers, and counts as lost once it does not. Two servers can also be told to take the weights in and out, by
the option `residency`: "vllm-sleep" (POST /wake_up and /sleep, vLLM's sleep mode in development mode) and "ollama" (POST
/api/generate with keep_alive -1 and 0). Those two follow the documented API and were not tested against the real servers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import httpx

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, ModelLoadFailed, message_of
from roost.worker.engines.openai.client import answer_to, open_client, open_pool
from roost.worker.engines.openai.dialects import Completions
from roost.worker.engines.openai.model import NO_SUCH_WAY, OpenAIModel
from roost.worker.engines.openai.resume_rules import CONTINUES_BY_OWNER, Continues
from roost.worker.engines.openai.stream import is_page, read_text, sentence_of
from roost.worker.engines.openai.ttft_limit import TtftLimit
from roost.worker.engines.openai.wire import ListedModel, Server, listed_models, refusal
from roost.worker.engines.text import MAX_CHARACTERS_PER_TOKEN
from roost.worker.timeouts import scaled_timeout

RESIDENCY_TIMEOUT_S: Final = 600.0  # the server loads weights meanwhile
MAX_LISTING_BYTES: Final = 4 * 1024 * 1024

ContextListener = Callable[[ModelSpec, int], None]


class OpenAIEngine:
    """Opens a client for each model. API keys come from `environment`, under the name that the entry's `api_key_env` gives.

    `on_context` receives the context length in the server's model list (0 if none) after each check or load.
    """

    def __init__(self, *, environment: Mapping[str, str], on_context: ContextListener | None = None) -> None:
        self._on_context = on_context or (lambda _spec, _tokens: None)
        self._environment = environment
        self._models: set[OpenAIModel] = set()

    def expected_load_s(self, spec: ModelSpec) -> float:  # noqa: ARG002 - the signature is the interface's
        """See `Engine.expected_load_s`. The server loads, or has loaded, and does not say how long it takes."""
        return 0.0

    def min_tokens(self, prompt: str) -> int:
        """See `Engine.min_tokens`. Of vocabularies that nobody tells, only what all have in common."""
        return len(prompt) // MAX_CHARACTERS_PER_TOKEN

    async def supports_chat(self, spec: ModelSpec) -> bool:
        """See `Engine.supports_chat`."""
        del spec
        return True

    async def check(self, spec: ModelSpec) -> None:
        """See `Engine.check`. The server must answer, take the key and list the model (if it lists any)."""
        server = Server.of(spec)
        async with await open_client(spec, self._environment) as client:
            self._on_context(spec, (await _check(spec, server, client)).context_tokens)

    async def load(self, spec: ModelSpec) -> OpenAIModel:
        """See `Engine.load`. Checks, and has the server take the weights in where it can be told to."""
        server = Server.of(spec)
        client = await open_client(spec, self._environment)
        try:
            listed = await _check(spec, server, client)
            self._on_context(spec, listed.context_tokens)
            pool = await open_pool(spec, self._environment)
            call = server.residency_call(is_wanted=True)
            if call is not None:
                await _call(spec, server, client, call)
        except BaseException:
            await client.aclose()
            raise
        dialect = Completions(server, continues=CONTINUES_BY_OWNER.get(listed.owner, Continues.NOTHING))
        model = OpenAIModel(spec, server, client, dialect, first_words=TtftLimit(), pool=pool)
        self._models = {known for known in self._models if known.is_open} | {model}
        return model

    async def close(self) -> None:
        """See `Engine.close`."""
        models, self._models = self._models, set()
        for model in models:
            await model.close()


async def _check(spec: ModelSpec, server: Server, client: httpx.AsyncClient) -> ListedModel:
    """Check that the server responds and has the model. Return the model's entry, which is empty if the server does not list it."""
    try:
        request = client.build_request("GET", f"{server.base_url}/models")
        async with scaled_timeout(server.check_timeout_s), answer_to(client, request) as answer:
            if answer.status_code in NO_SUCH_WAY:
                return ListedModel()  # the server has no model list
            await _check_status(spec, server, answer)
            if is_page(answer):
                raise ModelLoadFailed(
                    spec.name, f"{server} answers with a page, not with its models; is there /v1 missing, or another port?"
                )
            listed = listed_models(await read_text(answer, MAX_LISTING_BYTES))
    except (TimeoutError, httpx.HTTPError, httpx.InvalidURL) as error:
        raise _unreachable(spec, server, error) from error
    if listed and server.lists_all and not {server.model, f"{server.model}:latest"} & listed.keys():  # Ollama lists a name with its tag
        hint = 'if it serves models that it does not list, set options.listing = "incomplete"'
        raise ModelLoadFailed(spec.name, f"{server} has no model {server.model!r}; it has {', '.join(sorted(listed)[:10])} ({hint})")
    return listed.get(server.model) or listed.get(f"{server.model}:latest") or ListedModel()


async def _call(spec: ModelSpec, server: Server, client: httpx.AsyncClient, call: tuple[str, Mapping[str, str | int]]) -> None:
    try:
        request = client.build_request("POST", call[0], json=call[1], timeout=RESIDENCY_TIMEOUT_S)
        async with answer_to(client, request) as answer:
            await _check_status(spec, server, answer)
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise _unreachable(spec, server, error) from error


def _unreachable(spec: ModelSpec, server: Server, error: Exception) -> ModelLoadFailed:
    if isinstance(error, TimeoutError):
        return ModelLoadFailed(spec.name, f"{server} did not answer within {server.check_timeout_s:g} s (options.check_timeout_s)")
    if isinstance(error, httpx.TimeoutException):
        return ModelLoadFailed(spec.name, f"{server} did not answer in time")
    return ModelLoadFailed(spec.name, f"{server} cannot be reached: {message_of(error)}")


async def _check_status(spec: ModelSpec, server: Server, answer: httpx.Response) -> None:
    if answer.is_success:
        return
    why = refusal(spec, answer.status_code, await sentence_of(answer))
    words = why.why if isinstance(why, EngineFailed) else str(why)
    raise ModelLoadFailed(spec.name, f"{server}: {words}")
