"""Tenant limits: the tenants file, who may act for a tenant, and rate limits."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from roost.cluster.decision import PlacementRequest, Tenant
from roost.cluster.errors import NotAllowed, TenantLimit
from roost.infra.auth.callers import Caller, caller
from roost.infra.auth.roles import Role
from roost.infra.auth.tenants import TenantLimits, Tenants
from roost.infra.config_reload import RELOAD_INTERVAL_S
from roost.infra.process.startup import CannotStart
from roost.scheduler.queueing.fairness import Shares
from roost.scheduler.queueing.model_queue import ModelQueue, Ticket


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
def test_only_gateways_and_operators_may_act_for_a_tenant(tmp_path: Path, role: Role) -> None:
    known = tenants(tmp_path, "[shop]\nweight = 2.5\nwaiting = 7")
    with called_by(role, "own"):
        assert known.admit(PlacementRequest("r", "m")).tenant == Tenant("own")
        assert known.admit(claiming("own")).tenant == Tenant("own")
        if role in (Role.GATEWAY, Role.OPERATOR):
            assert known.admit(claiming("shop")).tenant == Tenant("shop", 2.5, 7)
        else:
            with pytest.raises(NotAllowed, match=f"{role.value} ada .* shop"):
                known.admit(claiming("shop"))


def test_a_tenant_is_limited_to_its_rate_with_a_burst_of_one_second(tmp_path: Path) -> None:
    clock = Clock()
    known = tenants(tmp_path, "[shop]\nrequests_per_s = 4", clock)
    for _ in range(4):
        known.check_rate("shop")
    with pytest.raises(TenantLimit, match=r"shop .* 4 .*requests_per_s") as rejected:
        known.check_rate("shop")
    assert rejected.value.retry_after_s == pytest.approx(0.25)
    known.check_rate("another")
    clock.now += 0.25
    known.check_rate("shop")


def test_requests_from_a_gateway_are_not_rate_limited_twice(tmp_path: Path) -> None:
    known = tenants(tmp_path, "[shop]\nrequests_per_s = 1")
    with called_by(Role.GATEWAY):
        for _ in range(5):
            known.admit(claiming("shop"))


def test_a_changed_file_is_applied_and_an_invalid_one_is_ignored(tmp_path: Path) -> None:
    clock = Clock()
    known = tenants(tmp_path, "[shop]\nweight = 2\n[others]\npriority = 0", clock)
    assert (known.limits("shop"), known.limits("ada")) == (TenantLimits(2), TenantLimits(priority=0))
    for text in ("[shop]\nweight = 3", "[shop]\nweight = -1"):
        (tmp_path / "tenants.toml").write_text(text)
        clock.now += RELOAD_INTERVAL_S
        assert known.limits("shop") == TenantLimits(3)


@pytest.mark.parametrize("emptied", ["", "\n# nothing\n"])
def test_a_file_that_becomes_empty_keeps_the_limits(tmp_path, emptied):
    clock = Clock()
    known = tenants(tmp_path, "[shop]\nat_once = 2", clock)
    for text, at_once in ((emptied, 2), ("[others]", 0)):
        (tmp_path / "tenants.toml").write_text(text)
        clock.now += RELOAD_INTERVAL_S
        assert known.limits("shop").at_once == at_once


@pytest.mark.parametrize("content", [b"", b" \r\n", b"\xef\xbb\xbf"])
def test_a_server_does_not_start_with_an_empty_file(tmp_path, content):
    (tmp_path / "tenants.toml").write_bytes(content)
    with pytest.raises(CannotStart):
        Tenants(tmp_path / "tenants.toml")


def test_a_file_with_every_limit_commented_out_sets_none(tmp_path):
    (tmp_path / "tenants.toml").write_text("# [others]\n# at_once = 2\n")
    assert Tenants(tmp_path / "tenants.toml").limits("anyone").at_once == 0


@pytest.mark.parametrize("name", ["Others", "OTHERS", '"others "'])
def test_the_default_limits_apply_in_any_spelling(tmp_path, name):
    (tmp_path / "tenants.toml").write_text(f"[{name}]\nat_once = 2\n")
    assert Tenants(tmp_path / "tenants.toml").limits("anyone").at_once == 2


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
def test_other_encodings_and_spellings_give_the_same_limits(tmp_path, encoding):
    (tmp_path / "tenants.toml").write_bytes('["café.com"]\r\nWeight = "2.5"\r\nat-once = 8.0\r\n'.encode(encoding))
    assert Tenants(tmp_path / "tenants.toml").limits("café.com") == TenantLimits(weight=2.5, at_once=8)


@pytest.mark.parametrize("name", ["Müller", "Ávila", "営業"])
@pytest.mark.parametrize("other", ['["café"]\nat_once = 1\n', "# café\n"])
def test_a_file_that_mixes_encodings_never_changes_a_name(tmp_path, name, other):
    path = tmp_path / "tenants.toml"
    path.write_bytes(f'["{name}"]\nat_once = 8\n'.encode() + other.encode("cp1252"))
    try:
        read = Tenants(path)
    except CannotStart as error:
        assert re.search("line [13].*UTF-8", str(error))  # noqa: PT017 - either outcome is right
    else:
        assert (read.limits(name).at_once, read.limits("café").at_once) == (8, int(other.startswith("[")))


def test_a_comment_may_have_any_encoding(tmp_path):
    (tmp_path / "tenants.toml").write_bytes("# 営業、開発。\n[shop]\nat_once = 8\n".encode("shift-jis"))
    assert Tenants(tmp_path / "tenants.toml").limits("shop").at_once == 8


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("[shop", "tenants.toml"),
        ("shop = 3", "line 1.*shop"),
        ("[shop]\nwieght = 3", "line 2.*wieght"),
        ("[shop]\nweight = 0", "line 2.*weight"),
        ("[shop]\n\npriority = 1.5", "line 3.*priority"),
        ("[shop]\npriority = true", "line 2.*priority"),
        ("[shop]\nweight = 1\nWeight = 2", "line 3.*Weight"),
        ("[mail.acme.com]\nweight = 2", r'line 1.*\["mail.acme.com"\]'),
        ("[data team]\nweight = 2", "line 1"),
    ],
)
def test_an_invalid_file_is_rejected_with_the_line_and_key(tmp_path, text, named):
    with pytest.raises(CannotStart, match=named):
        tenants(tmp_path, text)


def test_a_stored_number_is_read_as_the_release_that_stored_it_did():
    (known := Tenants(None)).distribute({"shop": {"at_once": "1.000", "weight": "2.500"}})
    assert known.limits("shop") == TenantLimits(weight=2.5, at_once=1)


def test_priority_orders_a_tenants_own_requests_and_passes_other_tenants_only_if_granted(tmp_path):
    known = tenants(tmp_path, "[flood]\n[quiet]\n[vip]\npriority = 9")
    shares = Shares()
    shares.charge(Tenant("quiet"), 0.0, 0.0)
    for name in ("flood", "vip"):
        shares.charge(Tenant(name), 5.0, 0.0)
    line = ModelQueue(10, 10.0, shares)
    for number, (name, priority) in enumerate([("flood", 3), ("flood", 9), ("quiet", 0), ("vip", 9)]):
        with called_by(Role.CLIENT, name):
            line.add(Ticket(number, known.admit(PlacementRequest("r", "m", priority)), 0.0, found_ready=True))
    served = []
    while (ticket := line.first(0.0)) is not None:
        line.remove(ticket)
        served.append((ticket.number, ticket.request.priority))
    assert served == [(3, 9), (2, 0), (1, 0), (0, 0)]


def test_tenants_without_any_settings_get_equal_shares_and_keep_their_priority():
    known, request = Tenants(None), PlacementRequest("r", "m", 7)
    assert known.admit(request).tenant is None
    with called_by(Role.CLIENT, "shop"):
        admitted = known.admit(request)
        assert known.admit(replace(request, tenant=Tenant("another", 50.0))).tenant == Tenant("shop")
    assert (admitted.tenant, admitted.priority) == (Tenant("shop"), 7)
    assert known.admit(request).tenant == Tenant("")
