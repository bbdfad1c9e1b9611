"""Which servers are reached through which proxy."""

import pytest

from roost.infra.http.proxies import is_local_host, matches_no_proxy, proxy_from_environment, proxy_to

NEAR = """127.0.0.1 127.9.9.9 ::1 10.1.2.3 192.168.0.7 172.31.0.1 169.254.1.1 100.64.0.5 fd00::1 fe80::1%eth0 ::ffff:10.0.0.1
localhost LOCALHOST box.localhost localhost."""


@pytest.mark.parametrize("host", NEAR.split())
async def test_loopback_and_private_networks_are_local(host: str) -> None:
    assert await is_local_host(host)


@pytest.mark.parametrize("host", ["8.8.8.8", "2606:4700::1111", "no-such-host.invalid", "a" * 300, "xn--\udcff"])
async def test_public_and_unknown_hosts_are_remote(host: str) -> None:
    assert not await is_local_host(host)


async def test_a_local_server_has_no_proxy_and_a_remote_one_uses_the_environments() -> None:
    environment = {"http_proxy": "http://proxy:3128", "HTTPS_PROXY": "http://proxy:3129"}
    assert await proxy_to("http://[::1]:8000/v1", environment) is None
    assert await proxy_to("http://8.8.8.8/v1", environment) == "http://proxy:3128"
    assert await proxy_to("https://8.8.8.8/v1", environment) == "http://proxy:3129"


@pytest.mark.parametrize(
    ("environment", "proxy"),
    [
        ({}, None),
        ({"http_proxy": ""}, None),
        ({"http_proxy": "", "HTTP_PROXY": "proxy:3128"}, "http://proxy:3128"),
        ({"https_proxy": "http://other", "ALL_PROXY": "socks5h://proxy:1080"}, "socks5h://proxy:1080"),
        ({"http_proxy": "http://proxy", "NO_PROXY": "llm.example.com"}, None),
    ],
)
def test_proxy_variables_work_in_either_case_and_all_proxy_comes_last(environment: dict[str, str], proxy: str | None) -> None:
    assert proxy_from_environment("http://llm.example.com/v1", environment) == proxy


@pytest.mark.parametrize(
    "no_proxy",
    [
        "*",
        "llm.example.com",
        "LLM.example.com.",
        ".example.com",
        "*.example.com",
        "example.com",
        "other, [::1], a/b/c, http://[, fe80::/10 example.com",
        "llm.example.com:8000",
        "http://llm.example.com:8000/",
    ],
)
def test_no_proxy_matches_a_name_in_every_common_form(no_proxy: str) -> None:
    assert matches_no_proxy("llm.example.com", 8000, no_proxy)


@pytest.mark.parametrize("no_proxy", ["", " , ", ".", "ample.com", "xllm.example.com", "llm.example.com:80", "10.0.0.0/8", "[::1]"])
def test_no_proxy_does_not_match_an_unlisted_name(no_proxy: str) -> None:
    assert not matches_no_proxy("llm.example.com", 8000, no_proxy)


@pytest.mark.parametrize(
    ("host", "no_proxy", "excepted"),
    [
        ("8.8.8.8", "8.8.8.8", True),
        ("8.8.8.8", "8.8.0.0/16", True),
        ("8.8.8.8", "8.8.8.8:8000", True),
        ("8.8.8.8", "8.8.8.8:80", False),
        ("8.8.8.8", "9.0.0.0/8", False),
        ("2606:4700::1111", "2606:4700::/32", True),
        ("2606:4700::1111", "[2606:4700::1111]:8000", True),
        ("2606:4700::1111", "2606:4700:0::1111", True),
        ("2606:4700::1111", "[2606:4700::1111]:80", False),
    ],
)
def test_no_proxy_matches_an_address_or_its_network(host: str, no_proxy: str, excepted: bool) -> None:  # noqa: FBT001 - a table
    assert matches_no_proxy(host, 8000, no_proxy) is excepted
