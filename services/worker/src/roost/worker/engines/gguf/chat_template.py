"""Writes a conversation down as the text that a model was trained to go on from, by the template that came with it.

A template is a program by whoever made the file: it runs in Jinja's sandbox, for a bounded time, and what it writes is bounded. Only a
model's child process runs it, in its main thread.
"""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from types import FrameType
from typing import Final, NoReturn

from jinja2 import TemplateError
from jinja2.ext import loopcontrols
from jinja2.sandbox import ImmutableSandboxedEnvironment

from roost.cluster.chat import MAX_CHAT_BYTES
from roost.cluster.errors import words_of

TIME_S: Final = 2.0  # thousands of messages take some milliseconds
MAX_TEMPLATE_CHARACTERS: Final = 1024 * 1024  # the longest of today have some ten thousand
MAX_FACTOR: Final = 10_000  # by which a template may multiply a text


class TemplateFailed(ValueError):
    """The template, or what it was given, is at fault. The text says how."""


class _Environment(ImmutableSandboxedEnvironment):
    """Multiplies no text into more than the machine has."""

    intercepted_binops = frozenset({"*", "**"})

    def call_binop(self, context: object, operator: str, left: object, right: object) -> object:
        factors = [side for side in (left, right) if isinstance(side, int | float)]
        if (operator == "**" or len(factors) == 1) and any(abs(factor) > MAX_FACTOR for factor in factors):
            raise TemplateFailed(f"its template multiplies by {max(factors)}")
        return super().call_binop(context, operator, left, right)  # type: ignore[arg-type]  # the context is the base class's own


class ChatTemplate:
    """One model's template. `end_mark` is the text of its end token. Raises CannotWrite for a source that is no template."""

    def __init__(self, source: str, *, end_mark: str = "") -> None:
        if len(source) > MAX_TEMPLATE_CHARACTERS:
            raise TemplateFailed(f"its template has {len(source)} characters; at most {MAX_TEMPLATE_CHARACTERS} are read")
        environment = _Environment(trim_blocks=True, lstrip_blocks=True, extensions=[loopcontrols])
        environment.filters["tojson"] = _to_json  # Jinja's own writes for HTML
        environment.globals |= {"raise_exception": _refuse, "strftime_now": _strftime_now}
        self._end_mark = end_mark
        try:
            self._template = environment.from_string(source)
        except TemplateError as error:
            raise TemplateFailed(f"its template cannot be read: {error}") from error

    def write(self, messages: Sequence[dict[str, object]]) -> str:
        """The text up to where the model's answer begins, without the beginning mark, which tokenising adds. Raises CannotWrite."""
        parts = self._template.generate(messages=messages, add_generation_prompt=True, bos_token="", eos_token=self._end_mark, tools=None)
        try:
            with _at_most(TIME_S):
                return _joined(parts)
        except TemplateFailed:
            raise
        except (TemplateError, TypeError, ValueError, KeyError, IndexError, ArithmeticError, RecursionError, MemoryError) as error:
            raise TemplateFailed(f"the model's chat template refuses them: {words_of(error)}") from error


def _joined(parts: Iterator[str]) -> str:
    written: list[str] = []
    size = 0
    for part in parts:
        written.append(part)
        size += len(part)
        if size > MAX_CHAT_BYTES:
            raise TemplateFailed(f"its template wrote more than {MAX_CHAT_BYTES} characters")
    return "".join(written)


@contextmanager
def _at_most(seconds: float) -> Iterator[None]:
    """Raise CannotWrite in a block that uses more CPU time than this. Wall time would blame the template for a busy machine."""

    def strike(_number: int, _frame: FrameType | None) -> NoReturn:
        raise TemplateFailed(f"the model's chat template took longer than {seconds:g} s")

    before = signal.signal(signal.SIGPROF, strike)
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def _refuse(why: str) -> NoReturn:
    raise TemplateFailed(f"the model's chat template refuses them: {why}")


def _strftime_now(form: str) -> str:
    return datetime.now().astimezone().strftime(form)


def _to_json(value: object, indent: int | None = None) -> str:
    return json.dumps(value, ensure_ascii=False, indent=indent)
