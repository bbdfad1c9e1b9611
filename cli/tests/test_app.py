"""Subcommands are discovered from the entry points of installed distributions."""

import importlib.metadata
import re
import sys
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from roost.cli.app import SUBCOMMAND_GROUP, build_app
from roost.cli.root_help import SECTIONS

GREETING = """
import typer

def register(app: typer.Typer) -> None:
    app.command()(greet)

def greet() -> None:
    print("hello from elsewhere")
"""


@pytest.fixture
def plugin_dir(tmp_path: Path) -> Path:
    """A third-party distribution with one working subcommand group and one whose module is missing."""
    (tmp_path / "greeting.py").write_text(GREETING)
    described = tmp_path / "greeting-1.0.dist-info"
    described.mkdir()
    (described / "METADATA").write_text("Metadata-Version: 2.4\nName: greeting\nVersion: 1.0\n")
    (described / "entry_points.txt").write_text("[roost.verbs]\ngreeting = greeting:register\nlost = no_such_module:register\n")
    return tmp_path


def test_plugins_add_subcommands_and_a_broken_plugin_removes_none(plugin_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sys.path.append(str(plugin_dir))
    try:
        app = build_app()
    finally:
        sys.path.remove(str(plugin_dir))
    assert re.fullmatch(r"roost: .*'lost'.*no_such_module:register.*No module named 'no_such_module'\n", capsys.readouterr().err)
    assert CliRunner().invoke(app, ["greet"]).output == "hello from elsewhere\n"
    assert "greet" in CliRunner().invoke(app, ["--help"]).output
    assert "--model" in CliRunner().invoke(app, ["up", "--help"], env={"COLUMNS": "200"}).output


def subcommands_of(app: typer.Typer) -> set[str]:
    return set(getattr(typer.main.get_command(app), "commands"))  # noqa: B009 - only a group has them


def test_every_subcommand_is_declared_as_an_entry_point_and_loads_without_the_others() -> None:
    everything = subcommands_of(build_app())
    assert {each.name for each in importlib.metadata.entry_points(group=SUBCOMMAND_GROUP)} == everything
    for subcommand in everything:
        assert subcommand in subcommands_of(build_app(subcommand)) < everything
    assert subcommands_of(build_app("no-such-subcommand")) == subcommands_of(build_app("--help")) == everything


def test_the_help_opens_with_ten_commands_and_lists_every_other_once(capsys):
    root = typer.main.get_command(build_app())
    root.get_help(typer.Context(root))
    text = capsys.readouterr().out
    sections = [re.findall(r"^  ([a-z][\w-]+) ", part, re.MULTILINE) for part in text.split("\n\n")]
    sections = [names for names in sections if names]
    assert (len(sections[0]), sections[0][0]) == (10, "serve")
    assert sorted(name for names in sections for name in names) == sorted(root.commands)
    assert {name for section in SECTIONS.values() for name in section} == root.commands.keys()
    assert max(map(len, text.splitlines())) <= 80
