"""With certificates, only operators write, each write is audited, and a worker learns no key."""

import asyncio
import json
import ssl
from contextlib import ExitStack

import grpc
import httpx
import pytest
from certificates import NEEDS_OPENSSL
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import SIMULATED
from secured_cluster import Cluster
from unique_ports import free_port

from roost.client import RoostClient
from roost.cluster.errors import NotAllowed, NotIdentified
from roost.infra.rpc.channels import open_channel
from roost.v1 import admin_pb2, admin_pb2_grpc

pytestmark = [pytest.mark.slow, NEEDS_OPENSSL]


def test_only_operators_write_and_each_write_is_audited(tmp_path):
    async def put(tls, name):
        async with RoostClient(cluster.address(), tls=tls) as client:
            return await client.admin.put("key", name, {"role": "operator"})

    async def snapshot(role):
        async with open_channel(cluster.address(), tls=cluster.tls("worker")) as channel:
            hello = admin_pb2.WatchConfigRequest(hello={"role": role, "name": "worker"})
            call = admin_pb2_grpc.AdminStub(channel).WatchConfig(timeout=HANG_TIMEOUT_S)
            await call.write(hello)
            return (await call.read()).snapshot

    with ExitStack() as cleanup:
        cluster, port = Cluster(tmp_path, cleanup), free_port()
        cluster.start("coordinator", *cluster.tls_flags("coordinator"), "--tokens=tokens", "--audit-log=audit", "--database=roost.db")
        cluster.start_gateway(*cluster.tls_flags("gateway")[:2], "--require-keys", f"--http-port={port}")
        for tls in (*map(cluster.tls, ("client", "worker", "gateway")), cluster.tls(user="prometheus")):
            with pytest.raises(NotAllowed):
                asyncio.run(put(tls, "refused"))
        key = asyncio.run(put(cluster.tls(user="ada"), "grace")).secret

        trust = ssl.create_default_context(cafile=tmp_path / "authority.pem")
        options = {"headers": {"Authorization": f"Bearer {key}"}, "json": {"settings": SIMULATED}, "verify": trust, "trust_env": False}
        eventually(lambda: httpx.put(f"https://localhost:{port}/admin/v1/models/m", **options, timeout=HANG_TIMEOUT_S).status_code == 200)
        eventually(lambda: sum(line["method"].endswith("PutEntry") for line in cluster.audit()) >= 6)
        writes = [line for line in cluster.audit() if line["method"].endswith("PutEntry")]
        assert [line["result"] for line in writes] == ["refused"] * 4 + ["done"] * 2
        assert [(line["caller"], line["on"]["name"], line.get("via")) for line in writes[4:]] == [
            ("ada", "grace", None),
            ("grace", "m", "gateway gateway"),
        ]
        assert key not in json.dumps(cluster.audit()) + cluster.log("coordinator") + cluster.log("gateway")

        (tmp_path / "key.token").touch(0o600)
        (tmp_path / "key.token").write_text(key)
        with pytest.raises(NotIdentified):  # a key is valid only at gateways
            asyncio.run(put(cluster.tls(user="key"), "direct"))
        assert [entry.kind for entry in asyncio.run(snapshot("worker")).entries] == ["model"]
        with pytest.raises(grpc.aio.AioRpcError) as denied:
            asyncio.run(snapshot("gateway"))
        assert denied.value.code() == grpc.StatusCode.PERMISSION_DENIED
