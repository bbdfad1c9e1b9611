"""Read from the body of a request to llama.cpp how much it may generate, and whether its output can be continued. No IO."""

from typing import Any, Final

from roost.relay.json_fields import Fields, is_set, split_object, value_of
from roost.relay.routes import CHAT, COMPLETIONS, INFILL, LLAMA_COMPLETION
from roost.relay.stream_rules import RANDOM_SEEDS, has_long_stop
from roost.worker.engines.upstream.continuation import begun_message

_ROUTES: Final = {route.path: route for route in (CHAT, COMPLETIONS, LLAMA_COMPLETION, INFILL)}
GENERATING_PATHS: Final = frozenset(_ROUTES)
LIMIT_FIELDS: Final = ("n_predict", "max_completion_tokens", "max_tokens")  # llama.cpp takes the first that is set
# With any of these, the server keeps a state that the text so far does not restore. It ignores the fields that it does not know.
_STATEFUL_FIELDS: Final = ("echo", "grammar", "mirostat", "n_indent", "response_fields", "t_max_predict_ms")
_BUDGET_FIELDS: Final = ("reasoning_budget_tokens", "thinking_budget_tokens")
# A stream lacks a part of what these ask for.
_WHOLE_ONLY_FIELDS: Final = ("logprobs", "n_probs", "response_fields", "return_tokens", "verbose")


class GenerationBody:
    """The fields of a request on one of GENERATING_PATHS. `max_tokens` is 0 without a limit. Raises InvalidField."""

    def __init__(self, path: str, body: bytes) -> None:
        self.path = path
        self.fields: Fields = split_object(body)
        self.size_bytes = len(body)
        self.is_chat = path == CHAT.path
        self.is_native = path in (LLAMA_COMPLETION.path, INFILL.path)
        self.is_stream = value_of(self.fields, "stream", bool) is True
        self.max_tokens = _max_tokens(self.fields)
        self.choices = max(1, self._number("n_cmpl") or self._number("n"))
        self.prompts = 1 if self.is_chat or path == INFILL.path else len(prompts_of(self.fields))

    @property
    def is_single(self) -> bool:
        """Whether the request has one prompt and one choice."""
        return self.prompts == 1 and self.choices == 1

    @property
    def prompt_names(self) -> tuple[str, ...]:
        """The fields that form the prompt, in order."""
        return _ROUTES[self.path].prompt_fields

    @property
    def has_tools(self) -> bool:
        return is_set(self.fields, "tools")

    @property
    def ignores_eos(self) -> bool:
        return value_of(self.fields, "ignore_eos", bool) is True

    @property
    def seed(self) -> int | None:
        """The request's seed, or None if the server would choose one."""
        seed = value_of(self.fields, "seed", int)
        return None if seed in RANDOM_SEEDS else seed

    @property
    def stop_strings(self) -> list[str]:
        one = value_of(self.fields, "stop", str)
        return [one] if one else value_of(self.fields, "stop", list[str]) or []

    @property
    def may_withhold(self) -> bool:
        """Whether llama.cpp may keep back text that could begin a stop string."""
        return has_long_stop(self.fields)

    @property
    def can_stream(self) -> bool:
        """Whether the request is for a stream, or its response can be made from one."""
        if self.is_stream:
            return True
        return self.is_single and not any(map(self._is_on, _WHOLE_ONLY_FIELDS)) and self._has_plain_start()

    def can_continue(self, *, resumes_grammars: bool) -> bool:
        """Return whether the server can go on from the text so far.

        `resumes_grammars`: it feeds that text to the grammar of a schema or a forced tool call, and counts it in a reasoning budget.
        """
        if not self.is_single or any(map(self._is_on, _STATEFUL_FIELDS)):
            return False
        if value_of(self.fields, "reasoning_format", object) not in (None, "auto", "deepseek"):  # the others leave it in the content
            return False
        if not self.can_stream:
            return False
        response_format = value_of(self.fields, "response_format", dict) or {}
        has_schema = is_set(self.fields, "json_schema") or response_format.get("type", "text") != "text"
        if not self.is_chat:
            return not has_schema and self.path != INFILL.path and value_of(self.fields, "prompt", str) is not None
        forces_call = value_of(self.fields, "tool_choice", object) not in (None, "auto", "none")
        if (has_schema or forces_call or any(map(self._is_on, _BUDGET_FIELDS))) and not resumes_grammars:
            return False
        return self._has_plain_start()

    def _has_plain_start(self) -> bool:
        """Return whether the assistant's message that the request has begun, if any, is plain text."""
        begun = begun_message(self.fields) or {}
        return all(isinstance(begun.get(name) or "", str) for name in ("content", "reasoning_content"))

    def _number(self, name: str) -> int:
        return value_of(self.fields, name, int) or 0

    def _is_on(self, name: str) -> bool:
        return bool(value_of(self.fields, name, object))


def prompts_of(fields: Fields) -> list[Any]:
    """Return the prompts of a completion. A list with a token id in it is one prompt."""
    prompt = value_of(fields, "prompt", object)
    if isinstance(prompt, list) and prompt and not any(isinstance(part, int) for part in prompt):
        return prompt
    return [prompt]


def _max_tokens(fields: Fields) -> int:
    for name in LIMIT_FIELDS:
        if is_set(fields, name):
            tokens = value_of(fields, name, float)
            if tokens == -1:
                return 0
            return 1 if tokens is None or tokens < 1 else int(tokens)  # 0 generates 1 token, and the server rejects the others
    return 0
