"""The commands read typed values like the files, and print records safely."""

import csv
import json

import pytest
import typer

from roost.cli.app import build_app
from roost.cli.catalogue_text import apply_settings
from roost.cli.subcommands.cluster_entries import time_text
from roost.client.records import csv_text
from roost.cluster.catalogue import Catalogue
from roost.cluster.config_entries import ConfigEntry
from roost.cluster.errors import InvalidField
from roost.cluster.lineage import Lineage
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.distribution import overlay
from roost.coordinator.admin import validation
from roost.coordinator.admin.stored import Stored
from roost.infra.auth.tenants import parse_limits
from roost.infra.times import parse_time
from roost.lab.capacity.changes import parse_change, workers_with
from roost.lab.capacity.history import History, Outcome
from roost.sim.workers.worker import SimWorkerConfig
from roost.worker.core.worker_core import Capacity


def options_of(subcommand, *words):
    group = typer.main.get_command(build_app(subcommand))
    return group.commands[subcommand].make_context(subcommand, list(words)).params


def test_options_take_durations_counts_and_any_spelling():
    options = options_of("requests", "--min_wait", "2 min", "--Limit=10,000")
    assert (options["min_wait"], options["limit"]) == (120, 10_000)


@pytest.mark.parametrize("word", ["--min-wait=6M", "--limit=1,5", "--limit=-1"])
def test_an_ambiguous_option_or_one_out_of_range_is_a_usage_error(word):
    with pytest.raises(typer.BadParameter):
        options_of("requests", word)


def test_an_assignment_replaces_every_spelling_of_its_setting():
    settings = {"at-once": 8, "Waiting": 3}
    apply_settings(settings, ["at_once=1,000", "waiting=", "Requests-Per-S=0.5"], removes_empty=True)
    assert parse_limits("shop", settings)[2:5] == (0.5, 1000, 0)
    apply_settings(settings, ["at_once=1.000"])
    with pytest.raises(InvalidField):
        parse_limits("shop", settings)


def test_an_assignment_keeps_the_spelling_of_an_environment_variable():
    apply_settings(settings := {}, ["Options.Env.HF_Home=x"])
    assert settings == {"options": {"env": {"HF_Home": "x"}}}


@pytest.mark.parametrize("expires", ["9999-12-31T23:59:59.999999", "9999-12-31T23:59:59-23:59", "0001-01-01T00:00+23:59"])
def test_every_expiry_can_be_printed(expires):
    assert time_text(parse_time(expires, "expires"))[:4] in ("9999", "1970")


@pytest.mark.parametrize("text", ["/\x1b]0;title\x07", "\x9b2J", "a\rb\nc", "\u202eab", "=1+1", " @SUM(A1)", "\t=1", "a;=1+1", 'a;"-1"'])
def test_csv_has_no_terminal_escape_and_no_formula(text):
    [_, line] = csv_text(["protocol"], [{"protocol": text}]).split("\n")[:-1]
    assert line.isprintable()
    assert not any(
        cell.lstrip(' "').startswith(("=", "+", "-", "@")) for separator in ",;" for cell in next(csv.reader([line], delimiter=separator))
    )


def test_a_capacity_change_takes_a_size():
    spec = ModelSpec("m", "simulated", "published", 10**8)
    history = History((), [spec], {"m": 1.0}, [SimWorkerConfig(Capacity(10**9, 1, 1))], "", Outcome([], 0, 0, 0), ())
    workers = workers_with(parse_change("Memory=1,600MB,workers=+1", history), history)
    assert [worker.capacity.memory_bytes for worker in workers] == [1_600_000_000] * 2
    with pytest.raises(InvalidField):
        parse_change("memory=1,5x", history)


def test_the_size_limit_of_the_entries_counts_bytes(monkeypatch):
    monkeypatch.setattr(validation, "MAX_ROLE_BYTES", 1000)
    rules = validation.WriteRules(lambda entries: overlay(Catalogue(), entries, is_builtin=False), (), frozenset(), False, 0.0)

    def put(letter):
        settings = {"source": "path:a.gguf", "options": {"chat_template": letter * 500}}
        return rules.check_put(Stored(Lineage(), "", {}), ConfigEntry("model", "m", json.dumps(settings, ensure_ascii=False)))

    assert put("a") is not None
    with pytest.raises(InvalidField):
        put("\u6a21")
