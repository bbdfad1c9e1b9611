"""What tenants may have: the file, who may say for whom a request is, and how often each may ask."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from roost.cluster.errors import NotAllowed, TenantLimit
from roost.placement.request import PlacementRequest
from roost.placement.tenants import Tenant
from roost.service.access.callers import Caller, caller
from roost.service.access.roles import Role
from roost.service.access.tenants import Tenants, TenantTerms
from roost.service.reread import LOOK_AGAIN_S
from roost.service.startup import CannotStart


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def tenants(folder: Path, text: str, clock: Clock | None = None) -> Tenants:
    (folder / "tenants.toml").write_text(text)
    return Tenants(folder / "tenants.toml", clock=clock or Clock())


@contextmanager
def called_by(role: Role, tenant: str = "") -> Iterator[None]:
    mark = caller.set(Caller(role, "ada", tenant=tenant))
    try:
        yield
    finally:
        caller.reset(mark)


def claiming(name: str) -> PlacementRequest:
    return PlacementRequest("r", "m", tenant=Tenant(name))


@pytest.mark.parametrize("role", list(Role))
def test_only_gateways_and_operators_may_say_for_whom_they_call(tmp_path: Path, role: Role) -> None:
    known = tenants(tmp_path, "[shop]\nweight = 2.5\nwaiting = 7")
    with called_by(role, "own"):
        assert known.admitted(PlacementRequest("r", "m")).tenant == Tenant("own")
        assert known.admitted(claiming("own")).tenant == Tenant("own")
        if role in (Role.GATEWAY, Role.OPERATOR):
            assert known.admitted(claiming("shop")).tenant == Tenant("shop", 2.5, 7)
        else:
            with pytest.raises(NotAllowed, match=f"{role.value} ada may not speak for tenant shop"):
                known.admitted(claiming("shop"))


def test_a_tenant_may_ask_as_often_as_its_rate_and_a_seconds_worth_at_once(tmp_path: Path) -> None:
    clock = Clock()
    known = tenants(tmp_path, "[shop]\nrequests_per_s = 4", clock)
    for _ in range(4):
        known.take("shop")
    with pytest.raises(TenantLimit, match="tenant shop may have 4 requests a second") as refused:
        known.take("shop")
    assert refused.value.retry_after_s == pytest.approx(0.25)
    known.take("another")
    clock.now += 0.25
    known.take("shop")


def test_what_a_gateway_asks_for_a_tenant_it_has_counted_itself(tmp_path: Path) -> None:
    known = tenants(tmp_path, "[shop]\nrequests_per_s = 1")
    with called_by(Role.GATEWAY):
        for _ in range(5):
            known.admitted(claiming("shop"))


def test_a_tenant_has_as_many_requests_at_once_as_it_may(tmp_path: Path) -> None:
    known = tenants(tmp_path, "[shop]\nat_once = 1")
    with known.serving("shop"):
        with pytest.raises(TenantLimit, match="1 requests at once"), known.serving("shop"):
            pass
        with known.serving("another"):
            pass
    with known.serving("shop"):
        pass


def test_a_file_that_changes_counts_and_one_with_a_mistake_does_not(tmp_path: Path) -> None:
    clock = Clock()
    known = tenants(tmp_path, "[shop]\nweight = 2\n[others]\npriority = 0", clock)
    assert (known.terms("shop"), known.terms("ada")) == (TenantTerms(2), TenantTerms(priority=0))
    for text in ("[shop]\nweight = 3", "[shop]\nweight = -1"):
        (tmp_path / "tenants.toml").write_text(text)
        clock.now += LOOK_AGAIN_S
        assert known.terms("shop") == TenantTerms(3)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("[shop", "is no TOML"),
        ("shop = 3", r"\[shop\]: must be a table"),
        ("[shop]\nwieght = 3", r"\[shop\]: wieght is none of weight, priority, requests_per_s, at_once, waiting"),
        ("[shop]\nweight = 0", "weight must be a number from 0.001 to 1000"),
        ("[shop]\npriority = 1.5", "priority must be a whole number from 0 to 9"),
        ("[shop]\npriority = true", "priority must be a whole number"),
    ],
)
def test_a_file_that_makes_no_sense_is_refused_with_what_is_wrong(tmp_path: Path, text: str, why: str) -> None:
    with pytest.raises(CannotStart, match=why):
        tenants(tmp_path, text)
