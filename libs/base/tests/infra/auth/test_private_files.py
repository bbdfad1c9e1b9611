"""World-readable secrets are rejected with the command that fixes them. Docker and Kubernetes secret mounts are accepted."""

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest
from certificates import NEEDS_OPENSSL, files_of, make_certificates

from roost.infra.auth.tokens import new_token
from roost.infra.files import check_private
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.server_tls import server_credentials
from roost.infra.tls import TlsFiles

MOUNTED = 'mount --bind "$1" "$1" && mount -o remount,bind,ro "$1" || exit 77; exec "$2" -c "$3" "$1/key"'
CHECK = """
import pathlib, sys
from roost.infra.files import check_private
check_private(pathlib.Path(sys.argv[1]), "key")
"""


@NEEDS_OPENSSL
@pytest.mark.parametrize(("mode", "is_rejected"), [(0o644, True), (0o604, True), (0o640, False), (0o440, False), (0o600, False)])
async def test_a_key_that_others_can_read_is_rejected_by_servers_and_clients(tmp_path: Path, mode: int, *, is_rejected: bool) -> None:
    make_certificates(tmp_path)
    key = tmp_path / "server.key"
    key.chmod(mode)
    files = files_of(tmp_path, "server")
    uses: tuple[Callable[[], object], ...] = (lambda: server_credentials(files), lambda: open_channel("localhost:1", tls=files))
    for use in uses:
        if is_rejected:
            with pytest.raises(CannotStart, match=f"chmod o= {key}"):
                use()
        else:
            made = use()
            if isinstance(made, grpc.aio.Channel):
                await made.close()


def test_a_token_that_others_can_read_is_not_sent(tmp_path: Path) -> None:
    (tmp_path / "token").write_text(new_token())
    (tmp_path / "token").chmod(0o644)
    with pytest.raises(CannotStart, match=r"token file .* chmod o="):
        open_channel("localhost:1", tls=TlsFiles(token=tmp_path / "token"))


def test_a_secret_on_a_read_only_mount_is_taken_as_it_is(tmp_path: Path) -> None:
    """Docker's are owned by root with mode 0444. Those of Kubernetes are 0644, or 0440 with fsGroup."""
    if shutil.which("unshare") is None:
        pytest.skip("mount namespaces need unshare")
    (tmp_path / "key").write_text("secret")
    (tmp_path / "key").chmod(0o444)
    with pytest.raises(CannotStart):
        check_private(tmp_path / "key", "key")
    command = ("unshare", "--map-root-user", "--mount", "sh", "-c", MOUNTED, "sh", str(tmp_path), sys.executable, CHECK)
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    if "unshare failed" in done.stderr or done.returncode == 77:
        pytest.skip(f"no mount namespaces can be made here: {done.stderr}")
    assert done.returncode == 0, done.stderr
