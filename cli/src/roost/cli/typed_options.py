"""Make every subcommand read numbers, durations and option names as the files and the routes do.

An option of type `int` is a count. One whose metavar is S or SECONDS is a duration in seconds, and `--days` is one in days.
"""

from collections.abc import Callable
from typing import Any

import typer
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from roost.cluster.errors import InvalidField
from roost.cluster.quantities import DAY_S, parse_count, parse_duration, parse_number
from roost.cluster.setting_names import flag_name


class TypedGroup(TyperGroup):
    """A command whose subcommands, at any depth, parse their numeric options with `roost.cluster.quantities`."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        _adapt(self)


class TypedCommand(TyperCommand):
    """The same for a command without subcommands."""

    def __init__(self, name: str | None, **settings: Any) -> None:
        super().__init__(name, **settings)
        _adapt(self)


class ServerArgumentsCommand(TyperCommand):
    """A subcommand that passes what follows `--` to a model server, and says so when it meets an unknown option."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except typer.TyperException as error:
            if type(error).__name__ == "NoSuchOption":  # Typer does not export that class
                error.message += ". If it is for the model's server, put it after `--`"
            raise


def _adapt(command: TyperCommand | TyperGroup) -> None:
    command.context_settings = {**command.context_settings, "token_normalize_func": _option_name}
    for parameter in command.params:
        if isinstance(parameter, TyperOption | TyperArgument) and (parse := _parser_of(parameter)):
            _parse_first(parameter, parse)
    _hide_flag_types(command)
    for inner in command.commands.values() if isinstance(command, TyperGroup) else ():
        if isinstance(inner, TyperCommand | TyperGroup):
            _adapt(inner)


def _hide_flag_types(command: TyperCommand | TyperGroup) -> None:
    """Keep "<bool>" out of the help, since a flag takes no value. `--help` is not in `params`, and is made on demand."""
    get_params = command.get_params

    def without_types(ctx: Any) -> list[Any]:
        parameters = get_params(ctx)
        for parameter in parameters:
            if isinstance(parameter, TyperOption) and parameter.type_descriptor.annotation is bool:
                parameter.metavar = ""
        return parameters

    command.get_params = without_types  # type: ignore[method-assign]


def _option_name(written: str) -> str:
    return flag_name(written) if len(written) > 1 else written  # the case of a short option matters


def _parser_of(parameter: TyperOption | TyperArgument) -> Callable[[str, str], float] | None:
    kind = parameter.type_descriptor.annotation
    if kind is int:
        return _days if "--days" in parameter.opts else parse_count
    if kind is float:
        return parse_duration if parameter.metavar in ("S", "SECONDS") else parse_number
    return None


def _days(text: str, field: str) -> float:
    return parse_duration(text, field, bare_unit_s=DAY_S) / DAY_S


def _parse_first(parameter: TyperOption | TyperArgument, parse: Callable[[str, str], float]) -> None:
    """Parse the text before Typer checks the range. Typer's own `parser=` would skip that check."""
    process = parameter.process_value

    def parse_and_process(ctx: Any, value: Any) -> Any:
        try:
            return process(ctx, parse(value, parameter.opts[0]) if isinstance(value, str) else value)
        except InvalidField as error:
            raise typer.BadParameter(error.problem) from None

    parameter.process_value = parse_and_process  # type: ignore[method-assign]
