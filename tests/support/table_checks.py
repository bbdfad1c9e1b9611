"""Check that a table of the `roost` command loses nothing in a narrow terminal."""

import io
import sys
from collections import Counter

import pytest
from rich.cells import cell_len
from rich.console import Console
from typer.testing import CliRunner

from roost.cli import simulate
from roost.cli.app import build_app
from roost.cli.output.table import TextTable

WIDTHS = (60, 80, 120)


def rendered(renderable, width):
    Console(file=(output := io.StringIO()), width=width).print(renderable, crop=False)
    assert max(map(cell_len, output.getvalue().splitlines())) <= width, output.getvalue()
    return output.getvalue()


def assert_whole(table):
    """Every word is there in one piece, unless its column is optional and named as hidden, or it is wider than the terminal."""
    assert table.rows
    for width in WIDTHS:
        text, _, note = rendered(table, width).partition("hidden to fit")
        hidden = [name for name in " ".join(note.partition(":")[2].split()).split(", ") if name]
        assert set(hidden) <= set(table.optional)
        shown = table.without(*hidden)
        words = [word for row in shown.rows for cell in row.cells for word in cell.plain.split()] + " ".join(shown.columns).split()
        assert not Counter(word for word in words if cell_len(word) <= width) - Counter(text.split()), text
        assert all(word in "".join(text.split()) for word in words), text


def assert_command_whole(*words, stdin=None, **environment):
    """Run a command in this process, and check each table that it prints."""

    def record(table, console, options):
        printed.append(table)
        return render(table, console, options)

    printed, render = [], TextTable.__rich_console__
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["roost", *words])
        patch.setattr(TextTable, "__rich_console__", record)
        # `roost simulate` would replace this process with its own program.
        app, arguments = (simulate.build_app(), words[1:]) if words[0] == "simulate" else (build_app(words[0]), words)
        done = CliRunner().invoke(app, arguments, input=stdin, env=environment)
    assert (done.exit_code, bool(printed)) == (0, True), done.output
    for table in printed:
        assert_whole(table)
