"""The Lease client accepts the CAs of old clusters, and still verifies the API server's chain, host name and dates."""

import asyncio
import ssl

import pytest
from api_server import account_in, serving, write_old_style_certificates

from roost.coordinator.lease.kubernetes import ApiServer


def create_lease(folder):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(folder / "server.crt", folder / "server.key")
    with serving(tls=tls) as api:
        client = ApiServer(f"https://127.0.0.1:{api.server_port}", account_in(folder))
        return asyncio.run(client.call("POST", client.leases, {"metadata": {"name": "roost"}}))[0]


def test_an_authority_without_key_identifiers_is_accepted(tmp_path):
    write_old_style_certificates(tmp_path)
    assert create_lease(tmp_path) == 200


@pytest.mark.parametrize(
    ("certificate", "why"),
    [({"address": "127.0.0.2"}, "IP address mismatch"), ({"valid_days": -1}, "has expired")],
    ids=["address", "expired"],
)
def test_a_certificate_for_another_address_or_time_is_rejected(tmp_path, certificate, why):
    write_old_style_certificates(tmp_path, **certificate)
    with pytest.raises(OSError, match=why):
        create_lease(tmp_path)


def test_a_certificate_from_another_authority_of_the_same_name_is_rejected(tmp_path):
    write_old_style_certificates(tmp_path)
    trusted = (tmp_path / "ca.crt").read_bytes()
    write_old_style_certificates(tmp_path)
    (tmp_path / "ca.crt").write_bytes(trusted)
    with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
        create_lease(tmp_path)
