"""The addresses by which others reach this machine."""

import ipaddress

import pytest

from roost.cluster.errors import InvalidField
from roost.infra.codec.addresses import check_address
from roost.infra.process.addresses import is_wildcard_address, plain_host, reachable_host


@pytest.mark.parametrize("host", ["0.0.0.0", "0", "::", "[::]", "0:0:0:0:0:0:0:0", "::0", "0x0", "::ffff:0.0.0.0"])
def test_every_spelling_of_the_wildcard_address_is_recognized(host: str) -> None:
    assert is_wildcard_address(host)


@pytest.mark.parametrize("host", ["127.0.0.1", "10.0.0.0", "::1", "[fd00::]", "x", "0.example", "", "localhost"])
def test_a_dialable_address_is_not_a_wildcard(host: str) -> None:
    assert not is_wildcard_address(host)
    assert reachable_host(host) == host


@pytest.mark.parametrize(("host", "versions"), [("0.0.0.0", {4}), ("::", {4, 6}), ("0", {4})])
def test_a_wildcard_listener_advertises_an_address_of_this_machine(host: str, versions: set[int]) -> None:
    address = ipaddress.ip_address(reachable_host(host, towards=[("no-such-host.invalid", 1), ("127.0.0.1", 9000)]))
    assert address.version in versions
    assert not address.is_unspecified


def test_the_network_of_the_peer_is_preferred() -> None:
    own = reachable_host("0.0.0.0")
    assert reachable_host("0.0.0.0", towards=[(own, 9)]) == own
    if not ipaddress.ip_address(own).is_loopback:  # an IPv6 wildcard listener also accepts IPv4
        assert reachable_host("::", towards=[(own, 9)]) == own
        assert reachable_host("::", towards=[(own, 9)], is_ipv6_only=True) != own


@pytest.mark.parametrize(
    ("written", "host"),
    [("w1", "w1"), (" w1 ", "w1"), ("[::1]", "::1"), ("::1", "::1"), ("fe80::1%eth0", "fe80::1%eth0"), ("0.0.0.0", "0.0.0.0"), ("", "")],
)
def test_a_host_is_read_with_and_without_brackets(written: str, host: str) -> None:
    assert plain_host(written) == host


@pytest.mark.parametrize("written", ["w1:9000", "http://w1", "w1/", "a b", "a,b", "[::1]:9000", "[w1]x", "me@w1", "1:2"])
def test_more_than_a_host_is_rejected(written: str) -> None:
    with pytest.raises(ValueError, match=r"host|port"):
        plain_host(written)


@pytest.mark.parametrize("address", ["[:8001]:1", "[8001]:1", "[]:1", "::1:80", ":80"])
def test_a_malformed_address_is_rejected(address: str) -> None:
    with pytest.raises(InvalidField, match="must be host:port"):
        check_address(address)


@pytest.mark.parametrize("address", ["0.0.0.0:8001", "[::]:8001", "0:8001"])
def test_a_wildcard_address_cannot_be_advertised(address: str) -> None:
    with pytest.raises(InvalidField, match="wildcard") as caught:
        check_address(address)
    assert caught.value.field == "address"
