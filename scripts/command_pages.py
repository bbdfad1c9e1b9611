"""Render the `roost` command's --help as a Markdown page and as a man page."""

import re
from collections.abc import Iterator
from typing import cast

import typer
import typer.cli
from typer.core import TyperGroup
from typer.main import get_command

from roost.cli.app import build_app
from roost.cli.exits import exit_codes_help

EPILOG = re.compile(r"^(Examples|Exit codes):\n((?:.+\n)+)", re.MULTILINE)  # help sections that follow the options
TRAILING = re.compile(r"[ \t]+$", re.MULTILINE)


def commands_markdown() -> str:
    """Return Markdown with a section for each subcommand and its options."""
    root = _root()
    for command in root.commands.values():
        command.short_help = (command.help or "").split(". ")[0].split("\n\n")[0].rstrip(".")  # the default is truncated at 45 characters
    text = typer.cli.get_docs_for_click(obj=root, ctx=typer.Context(root, info_name="roost"), name="roost")
    text = EPILOG.sub(lambda found: f"{found[1]}:\n\n```text\n{found[2]}```\n", f"{text}\n").replace("\n`roost`\n", "\n")
    text = text.replace("```console", "```text")  # usage lines, not runnable examples
    return TRAILING.sub("", text).strip().removeprefix("# `roost`").strip()


def manual_page() -> str:
    """Return the roost(1) man page in roff."""
    root = _root()
    lines = ['.TH ROOST 1 "" "" "Roost"', ".SH NAME", "roost \\- " + _escaped(root.get_short_help_str(200)), ".SH SYNOPSIS"]
    lines += [
        ".B roost",
        ".I COMMAND",
        "[OPTIONS] [ARGUMENTS]",
        ".SH COMMANDS",
        *_subcommands(root, typer.Context(root, info_name="roost")),
    ]
    lines += [".SH EXIT STATUS", ".nf", *map(_escaped, exit_codes_help().splitlines()[1:]), ".fi"]
    return "\n".join(lines) + "\n"


def _root() -> TyperGroup:
    return cast("TyperGroup", get_command(build_app()))


def _subcommands(group: TyperGroup, within: typer.Context) -> Iterator[str]:
    for name in group.list_commands(within):
        command = group.commands[name]
        here = typer.Context(command, info_name=name, parent=within)
        if isinstance(command, TyperGroup):
            yield from _subcommands(command, here)
            continue
        yield f".SS {_escaped(here.command_path)} {_escaped(' '.join(command.collect_usage_pieces(here)))}"
        yield _escaped(" ".join((command.help or "").split()))
        for parameter in command.get_params(here):
            if record := parameter.get_help_record(here):
                yield from (".TP", ".B " + _escaped(record[0]), _escaped(" ".join(record[1].split())))


def _escaped(text: str) -> str:
    text = text.replace("\\", "\\e").replace("-", "\\-")
    return f"\\&{text}" if text.startswith((".", "'")) else text
