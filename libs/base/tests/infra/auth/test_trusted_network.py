"""Which source addresses a service in Docker admits. tests/containers has real networks."""

from ipaddress import IPv4Network

from roost.infra.auth.trusted_network import TrustedNetwork


def test_only_the_subnet_and_the_container_itself_are_trusted_and_never_the_host() -> None:
    network = TrustedNetwork(IPv4Network("198.51.100.0/24"), frozenset({"198.51.100.1"}))
    assert all(map(network.admits, ("198.51.100.7", "::ffff:198.51.100.7", "127.0.0.1", "::1")))
    assert not any(map(network.admits, ("203.0.113.7", "2001:db8::7", "198.51.100.1", "::ffff:198.51.100.1")))
