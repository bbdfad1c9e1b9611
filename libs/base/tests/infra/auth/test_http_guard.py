from pathlib import Path

import pytest

from roost.cluster.errors import NotAllowed, NotIdentified
from roost.infra.auth.api_keys import KeyRing
from roost.infra.auth.guard import AccessConfig
from roost.infra.auth.http_guard import HttpCaller, HttpGuard
from roost.infra.auth.roles import Role
from roost.infra.auth.sign_in import SIGN_IN_FILE, sign_in_link
from roost.infra.auth.token_file import TokenFile
from roost.infra.auth.tokens import line_for, new_token


def test_the_sign_in_token_makes_any_browser_an_operator_also_where_keys_are_required(tmp_path: Path) -> None:
    token = sign_in_link("http://127.0.0.1:9180/console/", tmp_path).partition("#token=")[2]
    assert (tmp_path / SIGN_IN_FILE).stat().st_mode & 0o077 == 0
    guard = HttpGuard(AccessConfig(keys=KeyRing(), requires_keys=True, sign_in_token=TokenFile(tmp_path / SIGN_IN_FILE)))
    browser = HttpCaller("203.0.113.7", "gpu.example.org", f"Bearer {token}")
    assert guard.identify(browser).role is Role.OPERATOR
    (tmp_path / SIGN_IN_FILE).unlink()
    with pytest.raises(NotIdentified):
        guard.identify(browser)


def test_with_tokens_a_local_browser_must_send_one_too(tmp_path: Path) -> None:
    token = new_token()
    tokens = tmp_path / "tokens"
    tokens.write_text(line_for(token, Role.CLIENT, "ann") + "\n")
    tokens.chmod(0o600)
    guard = HttpGuard(AccessConfig(tokens=tokens))
    local = HttpCaller("127.0.0.1", "localhost:9100", f"Bearer {token}")
    assert guard.identify(local)[:2] == (Role.CLIENT, "ann")
    for wrong in ("", "Bearer roost-nobody's"):
        with pytest.raises(NotIdentified):
            guard.identify(local._replace(authorization=wrong))
    with pytest.raises(NotAllowed, match="ssh -L"):
        guard.identify(local._replace(address="203.0.113.7"))


def test_with_only_certificates_a_plain_http_browser_has_no_identity() -> None:
    with pytest.raises(NotAllowed, match="--tokens"):
        HttpGuard(AccessConfig(has_certificates=True)).identify(HttpCaller("127.0.0.1", "localhost"))


def test_over_tls_a_browser_is_identified_by_its_token_or_certificate_from_any_host(tmp_path: Path) -> None:
    token, tokens = new_token(), tmp_path / "tokens"
    tokens.write_text(line_for(token, Role.OPERATOR, "ada") + "\n")
    tokens.chmod(0o600)
    guard = HttpGuard(AccessConfig(has_certificates=True, tokens=tokens))
    remote = HttpCaller("203.0.113.7", "gpu-1:9100", is_secure=True)
    assert guard.identify(remote._replace(authorization=f"Bearer {token}"))[:2] == (Role.OPERATOR, "ada")
    assert guard.identify(remote._replace(names=(b"gpu-2", b"spiffe://roost/worker/w2")))[:2] == (Role.WORKER, "w2")
    assert guard.identify(remote._replace(names=(b"gpu-2",))).role is Role.CLIENT
    for anonymous in (remote, remote._replace(authorization="Bearer roost-nobodys", names=(b"spiffe://roost/operator/me",))):
        with pytest.raises(NotIdentified):
            guard.identify(anonymous)


@pytest.mark.parametrize("host", ["nas.lan:9100", "nas.home.arpa", "nas.local.:9100", "coordinator.roost.svc:9100", "[::1]:9100"])
def test_an_insecure_console_trusts_names_that_the_public_dns_lacks(host: str) -> None:
    assert HttpGuard(AccessConfig(is_insecure=True)).identify(HttpCaller("203.0.113.7", host)).role is Role.OPERATOR


@pytest.mark.parametrize("is_insecure", [False, True])
@pytest.mark.parametrize("host", ["nas.lan.stranger.example", "stranger.example.:9100"])
def test_a_page_whose_public_name_leads_here_gets_nothing(host: str, *, is_insecure: bool) -> None:
    with pytest.raises(NotAllowed):
        HttpGuard(AccessConfig(is_insecure=is_insecure)).identify(HttpCaller("127.0.0.1", host))
