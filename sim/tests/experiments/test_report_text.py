"""A trace file's name stays text in an experiment's CSV files, Markdown and plots."""

import csv

import pytest

from roost.lab.experiments.reporting.report import write
from roost.lab.experiments.reporting.result import Chart, Curve, ExperimentResult, Figure, Table
from roost.lab.experiments.run_spec import Setup

NUMBERS = ("-1.5", "+3.0 ± 1.2%", "-")


@pytest.mark.parametrize("name", ["=1+1", "+SUM(A1)", "-2+3", "@x", r"=a|b $\nosuch$"])
def test_a_name_is_no_formula_and_numbers_stay_numbers(tmp_path, name):
    table = Table("Traces", ("trace", "a", "b", "c"), ((name, *NUMBERS),))
    figure = Figure(name="plot", caption="", charts=(Chart(name, "x", "y", (Curve(name, (0.0, 1.0), (0.0, 1.0)),)),))
    result = ExperimentResult(number=6, title="t", question="q", findings=(), tables=(table,), figures=(figure,), limits=())
    report = write(result, Setup(), [1], "roost experiment 6", "the simulator", tmp_path)
    assert list(csv.reader(report.with_name("table-1.csv").read_text().splitlines()))[1] == [f"'{name}", *NUMBERS]
    [row] = [line for line in report.read_text().splitlines() if line.endswith("| - |")]
    assert row.replace("\\|", "").count("|") == 5
