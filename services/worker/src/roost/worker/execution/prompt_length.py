"""Prove without a model's server that a prompt exceeds its context, so that nothing loads or grows for it."""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from roost.cluster.model_spec import LLAMA_SERVER
from roost.infra.telemetry.logs import get_logger
from roost.worker.context.count_child import MAX_CHARACTERS_PER_TOKEN, CountQuery
from roost.worker.context.prompt_texts import RoleText, looks_longer, takes_whole_prompt, texts_in, token_ids_in
from roost.worker.engines.process.sandbox import filter_environment, sandboxed_command
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.prompt_files import may_change_prompts
from roost.worker.timeouts import scaled_timeout

COUNT_TIMEOUT_S: Final = 30.0  # with the wait for other counts
_CHILD: Final = "roost.worker.context.count_child"
_MAX_ERROR_BYTES: Final = 300

log = get_logger()


class PromptLengths:
    """Counts prompts with their models' own files, one at a time."""

    def __init__(self, recipes: ModelRecipes) -> None:
        self._recipes = recipes
        self._turn = asyncio.Lock()

    async def overlong_tokens(
        self, model: str, request: UpstreamBody, limit: int, is_needed: Callable[[], bool] = lambda: True, *, is_thorough: bool = False
    ) -> int:
        """Return a lower bound on a prompt's tokens if that reaches `limit`, and otherwise 0. A limit of 0 is unknown.

        A count takes about a second, so only a prompt that looks too long gets one. With `is_thorough`, so does any that could be.
        `is_needed` is asked when the count's turn has come.
        """
        if not 0 < limit <= len(request.http.body) or model not in self._recipes or not takes_whole_prompt(request):
            return 0
        recipe = self._recipes[model]
        if may_change_prompts(recipe.entry):
            return 0
        is_gguf = recipe.spec.engine == LLAMA_SERVER  # only its server has its tokenizer
        least_bytes = limit * (MAX_CHARACTERS_PER_TOKEN if is_gguf else 1)
        tokens = token_ids_in(request)
        texts = [] if tokens or len(request.http.body) < least_bytes else texts_in(request)
        text_bytes = sum(len(text.encode(errors="replace")) for _, text in texts)  # a body may be mostly pictures
        if text_bytes >= least_bytes and (is_thorough or looks_longer(texts, limit)):
            try:
                async with scaled_timeout(COUNT_TIMEOUT_S), self._turn:
                    tokens = await self._count(model, texts, limit) if is_needed() else 0
            except (OSError, TimeoutError, ValueError) as error:
                log.warning("prompt_not_counted", model=model, why=str(error) or "it took too long")
        return tokens if tokens >= limit else 0

    async def _count(self, model: str, texts: list[RoleText], limit: int) -> int:
        files = await self._recipes.prompt_files(model) if model in self._recipes else None
        return 0 if files is None else await count_in_child(CountQuery(texts, limit, files.template, files.tokenizer))


async def count_in_child(query: CountQuery) -> int:
    """Return what `count_child` finds. Raises OSError, or ValueError if the process fails."""
    pipe, command = asyncio.subprocess.PIPE, sandboxed_command(_CHILD)
    child = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, stderr=pipe, env=filter_environment(os.environ))
    try:
        output, errors = await child.communicate(msgspec.json.encode(query))
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.wait()
    if child.returncode:
        raise ValueError(errors[-_MAX_ERROR_BYTES:].decode(errors="replace").strip() or f"its process has ended with {child.returncode}")
    return int(output)
