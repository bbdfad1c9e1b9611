"""`roost token` adds a key to a file that an editor has saved, and keeps the others."""

import pytest

from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import KnownTokens, line_for, new_token


@pytest.mark.parametrize(
    ("ending", "encoding"),
    [("", "utf-8"), ("\r\n# Ann's laptop", "utf-8-sig"), ("", "utf-16"), ("\r\n", "utf-16-be"), ("\n", "utf-8")],
)
async def test_the_old_and_the_new_key_both_work(roost, tmp_path, ending, encoding):
    old, file = new_token(), tmp_path / "tokens"
    file.write_bytes((line_for(old, Role.CLIENT, "ann") + ending).encode(encoding))
    file.chmod(0o600)
    new = (await roost("token", "client", "bob", "--file", str(file))).out.strip()
    assert [KnownTokens(file).caller(f"Bearer {token}").name for token in (old, new)] == ["ann", "bob"]
