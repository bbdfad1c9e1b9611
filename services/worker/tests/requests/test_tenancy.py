"""Whose fair share a request uses on a worker, depending on who calls."""

import contextvars
import math

import pytest

from roost.cluster.decision import Tenant
from roost.cluster.errors import InvalidField
from roost.infra.auth.callers import Caller, caller, certified_caller
from roost.infra.auth.roles import Role
from roost.infra.auth.tenants import Tenants, owner_of
from roost.v1 import worker_pb2
from roost.worker.rpc.codec import TenantResolver, forward_request_from_wire

GATEWAY, SHOP = Caller(Role.GATEWAY, "gateway"), Caller(Role.CLIENT, "sam", tenant="shop")
STRANGER = Caller(Role.CLIENT)  # another account, without a credential


def decoded(identity, resolver=None, **fields):
    def call():
        caller.set(identity)
        wire = worker_pb2.RequestEnvelope(model="m", **fields)
        share = (resolver or TenantResolver(None)).resolve(wire)
        return forward_request_from_wire(worker_pb2.ForwardRequest(envelope=wire), share)

    return contextvars.copy_context().run(call)


@pytest.fixture
def with_file(tmp_path):
    (tmp_path / "tenants").write_text("[shop]\nweight = 2\npriority = 3\n[others]\nweight = 0.5\n")
    return TenantResolver(Tenants(tmp_path / "tenants"))


@pytest.mark.parametrize("identity", [None, GATEWAY, Caller(Role.CLIENT, "nora")])
def test_a_request_has_no_tenant_unless_something_names_one(identity):
    request = decoded(identity, priority=7)
    assert (request.tenant, request.priority) == (None, 7)


@pytest.mark.parametrize("role", [Role.GATEWAY, Role.OPERATOR])
def test_a_gateway_or_operator_states_the_tenant_its_weight_and_the_requested_priority(role, with_file):
    request = decoded(Caller(role, "name"), with_file, tenant="research", tenant_weight=3.0, priority=5, asked_priority=8)
    assert (request.tenant, request.priority, request.requested_priority) == (Tenant("research", 3.0), 5, 8)


@pytest.mark.parametrize("role", [Role.CLIENT, Role.SIDECAR, Role.COORDINATOR])
@pytest.mark.parametrize("tenant", ["", "shop", "research"])
def test_other_callers_get_their_tokens_tenant_whatever_they_state(role, tenant):
    request = decoded(SHOP._replace(role=role), tenant=tenant, tenant_weight=100.0, asked_priority=9)
    assert (request.tenant, request.requested_priority) == (Tenant("shop", 1.0), 0)


def test_the_workers_file_gives_direct_callers_their_weight_and_priority_cap(with_file):
    request = decoded(SHOP, with_file, tenant_weight=100.0, priority=9)
    assert (request.tenant, request.priority, request.requested_priority) == (Tenant("shop", 2.0), 3, 9)
    assert decoded(Caller(Role.CLIENT, "nora"), with_file).tenant == Tenant("", 0.5)
    assert decoded(GATEWAY, with_file, tenant="shop").tenant == Tenant("shop", 2.0)


@pytest.mark.parametrize(("stated", "direct"), [(0.25, 0.25), (4.0, 1.0)])
def test_bypassing_the_gateway_does_not_raise_a_weight(stated, direct):
    resolver = TenantResolver(None)
    decoded(GATEWAY, resolver, tenant="shop", tenant_weight=stated)
    assert decoded(SHOP, resolver).tenant == Tenant("shop", direct)


@pytest.mark.parametrize(("identity", "expected"), [(None, Tenant("shop")), (Caller(Role.OPERATOR), Tenant("shop")), (STRANGER, None)])
def test_without_authentication_only_the_owner_or_with_insecure_anyone_states_tenants(identity, expected):
    assert decoded(identity, tenant="shop").tenant == expected


@pytest.mark.parametrize(
    ("field", "value"),
    [*(("tenant_weight", each) for each in (-1.0, 1e-9, 1e9, math.nan)), ("tenant", "x" * 65), ("asked_priority", 10), ("priority", 10)],
)
def test_a_stated_value_out_of_range_is_rejected_by_name(field, value):
    with pytest.raises(InvalidField) as raised:
        decoded(GATEWAY, **{"tenant": "shop", "tenant_weight": 1.0, field: value})
    assert raised.value.field == field


def owner(identity, **fields):
    def call():
        caller.set(identity)
        return TenantResolver(None).owner(worker_pb2.RequestEnvelope(**fields))

    return contextvars.copy_context().run(call)


CALLERS = [
    STRANGER,
    SHOP,
    Caller(Role.CLIENT, "shop", credential="a token's hash"),
    Caller(Role.CLIENT, "shop", credential="another token's hash"),
    Caller(Role.CLIENT, "shop"),
    Caller(Role.CLIENT, "nora"),
    Caller(Role.OPERATOR, "nora"),
    certified_caller((b"a.example",), "roost"),
    certified_caller((b"b.example",), "roost"),
]


def test_each_credential_has_its_own_caches_and_the_same_through_a_gateway():
    direct = [owner(each) for each in CALLERS]
    assert len(set(direct)) == len(CALLERS)
    assert [owner(GATEWAY, owner=owner_of(each)) for each in CALLERS] == direct
    assert owner(Caller(Role.CLIENT, "colleague", tenant="shop", credential="c")) == owner(SHOP) == owner(GATEWAY, tenant="shop")


@pytest.mark.parametrize("field", ["owner", "tenant"])
@pytest.mark.parametrize("identity", [STRANGER, Caller(Role.CLIENT, "eve"), Caller(Role.CLIENT, "eve", tenant="other")])
def test_what_an_untrusted_caller_states_divides_its_caches_and_reaches_no_others(identity, field):
    others = {owner(each) for each in CALLERS[1:]}
    reached = {owner(identity, **{field: each}) for each in others}
    assert len(reached) == len(others)
    assert reached.isdisjoint({*others, ""})
