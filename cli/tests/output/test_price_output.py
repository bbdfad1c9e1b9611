"""`roost explain` shows every term of a price."""

import dataclasses
import re

from rich.console import Console

from roost.cli.subcommands.explain import describe_decision, price_table
from roost.client.explain import explained_from_wire
from roost.cluster.decision import Cost
from roost.v1 import messages_pb2, scheduler_pb2


def rows_of(*workers):
    console = Console(width=200)
    with console.capture() as capture:
        console.print(price_table(explained_from_wire(scheduler_pb2.DecisionRecord(considered=workers))))
    return [
        [float(each) for each in re.findall(r"(-?[0-9.]+) s\b", line)]
        for line in capture.get().splitlines()
        if line.rstrip().endswith(" s")
    ]


def test_the_terms_add_up_to_the_total():
    terms = {field.name: float(number) for number, field in enumerate(dataclasses.fields(Cost), 1)}
    *parts, total = rows_of(scheduler_pb2.ConsideredWorker(worker_id="a", cost=terms))
    assert len(parts) == len(terms)
    assert sum(row[0] for row in parts) == total[0] == Cost(**terms).total_s


def test_terms_that_are_zero_everywhere_are_left_out():
    workers = [scheduler_pb2.ConsideredWorker(worker_id=name, cost={term: 2.0}) for name, term in (("a", "ahead_s"), ("b", "load_s"))]
    assert rows_of(*workers) == [[0.0, 2.0], [2.0, 0.0], [2.0, 2.0]]


def test_the_first_use_of_an_external_server_is_not_called_a_cold_start():
    def text_with(tier):
        record = scheduler_pb2.DecisionRecord(
            response={"worker_id": "a", "action": "ACTION_COLD_START"},
            considered=[{"worker_id": "a", "tier": tier}],
            outcome=messages_pb2.CACHE_RESULT_COLD_START,
        )
        return describe_decision(explained_from_wire(record), 1, 1).lower()

    assert "cold" in text_with("disk")
    assert "cold" not in text_with("external")
