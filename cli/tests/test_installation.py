"""The commands that add extras to each kind of installation. test_distribution.py runs some of them."""

import json
import shlex
import sys

import pytest

from roost.cli.installation import UNKNOWN_SOURCE, Installation, Installer, source_of, this_installation


@pytest.mark.parametrize(
    ("record", "source"),
    [
        ({"url": "https://example.com/r.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}, "git+https://example.com/r.git@abc"),
        ({"url": "https://example.com/r.whl", "archive_info": {}}, "https://example.com/r.whl"),
        ({"url": "file:///no/longer/there.whl", "archive_info": {}}, UNKNOWN_SOURCE),
        ({}, UNKNOWN_SOURCE),
        ([], UNKNOWN_SOURCE),
    ],
)
def test_the_source_comes_from_the_installers_record(record, source):
    assert source_of(json.dumps(record)) == (source, False)


def test_an_editable_clone_in_a_folder_with_a_space_stays_editable(tmp_path):
    (clone := tmp_path / "my clone").mkdir()
    found = source_of(json.dumps({"url": clone.as_uri(), "dir_info": {"editable": True}}))
    command = Installation(Installer.PIP, "/env/python", *found).command_for_extras({"sim", "cli"})
    assert shlex.split(command) == ["/env/python", "-m", "pip", "install", "--editable", f"{clone}[cli,sim]"]


@pytest.mark.parametrize("installer", Installer)
def test_no_command_takes_roost_from_an_index(installer):
    assert shlex.split(Installation(installer, "python").command_for_extras({"cli"}))[-1] == f"{UNKNOWN_SOURCE}[cli]"
    from_git = Installation(installer, "python", "git+https://example.com/r.git@abc")
    assert shlex.split(from_git.command_for_extras({"cli"}))[-1] == "roost-serving[cli] @ git+https://example.com/r.git@abc"


def test_a_uv_tool_keeps_its_extras_and_other_packages(tmp_path, monkeypatch):
    listed = '{ name = "roost-serving", extras = ["cli"] }, { name = "openai", specifier = ">=3" }, { name = "mine", directory = "/mine" }'
    (tmp_path / "uv-receipt.toml").write_text(f"[tool]\nrequirements = [{listed}]\n")
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    *command, requirement, first, second = shlex.split(this_installation().command_for_extras({"sim"}))
    assert (command[:3], first, second) == (["uv", "tool", "install"], "--with=openai>=3", "--with=mine @ /mine")
    assert requirement.endswith("[cli,sim]")


def test_pipx_keeps_its_extras(tmp_path, monkeypatch):
    (tmp_path / "pipx_metadata.json").write_text(json.dumps({"main_package": {"package_or_url": "/clone[cli,worker]"}}))
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    command = shlex.split(this_installation().command_for_extras({"sim"}))
    assert command[:3] == ["pipx", "install", "--force"]
    assert command[-1].endswith("[cli,sim,worker]")
