"""Leader election through etcd: the holder of the leader key leads while its lease is alive.

Each round renews the lease and tries to acquire the key, so it also repairs any failed round. Between rounds, followers poll whether the
key is free. Losing etcd servers does not end a term early.

The term (an increasing leader number that lets workers reject old leaders) is the key's creation revision plus an offset stored at
KEY/term-offset. Revisions go back when etcd restarts empty or from a backup. The leader then raises the offset until its term exceeds every
term seen. That write succeeds only while it holds the key, so a stale leader cannot raise its term.

If its etcd account may use only the leader key, a coordinator keeps the offset in memory. A later leader then learns of the raised term
from the workers, as it does after etcd has lost its data.
"""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import grpc

from roost.coordinator.lease.leadership import Leadership
from roost.infra.rpc.channels import open_channel
from roost.infra.telemetry.logs import get_logger
from roost.infra.tls import TlsFiles
from roost.v1 import etcd_pb2, etcd_pb2_grpc

KEY: Final = b"/roost/leader"  # the default of --etcd-key
OFFSET_SUFFIX: Final = b"/term-offset"
LEASE_S: Final = 2  # how long followers wait for a silent leader; etcd's minimum TTL
MARGIN_S: Final = 0.2  # the leader steps down this much early, for in-flight decisions and clock drift
ROUND_S: Final = 0.4
POLL_S: Final = 0.1  # polls are read-only, unlike rounds
CALL_TIMEOUT_S: Final = 0.5  # initial timeout of one etcd call
MAX_CALL_TIMEOUT_S: Final = LEASE_S - MARGIN_S  # a later response cannot extend the term

log = get_logger()


class Election:
    """One coordinator's participation in the etcd election. `name` identifies it to the others."""

    def __init__(
        self,
        servers: Sequence[str],
        leadership: Leadership,
        name: str,
        *,
        tls: TlsFiles | None,
        clock: Callable[[], float],
        key: bytes = KEY,
    ) -> None:
        self._key = key
        self._offset_key = key + OFFSET_SUFFIX
        self._own_offset: int | None = None  # set once etcd has denied access to the offset key
        self._timeout_s = CALL_TIMEOUT_S
        self._timeouts = 0  # consecutive
        self._acquired = (0, 0)  # lease and revision of the key when this coordinator last led
        self._servers = servers
        self._leadership = leadership
        self._name = name.encode()
        self._tls = tls
        self._clock = clock
        self._lease = 0
        self._logged: set[str] = set()

    async def run(self) -> None:
        """Take part in the etcd leader election until cancelled, then give up the leadership immediately."""
        for server in itertools.cycle(self._servers):
            async with open_channel(server, tls=self._tls, has_retries=False) as channel:
                try:
                    while True:
                        await self._run_round(channel)
                        await self._wait_for_next_round(channel)
                except grpc.aio.AioRpcError as error:
                    if error.code() is grpc.StatusCode.PERMISSION_DENIED and self._own_offset is None:
                        log.info("term_offset_not_stored", key=self._offset_key.decode(), why=error.details())
                        self._own_offset = 0
                        continue
                    self._warn_once(f"{server}: {error.code().name} {error.details()}")
                    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                        self._timed_out()
                except asyncio.CancelledError:
                    await self._resign(channel)
                    raise
            await asyncio.sleep(ROUND_S / len(self._servers))

    async def _run_round(self, channel: grpc.aio.Channel) -> None:
        requested_at = self._clock()
        ttl_s = await self._renew_lease(channel)
        claim = etcd_pb2.PutRequest(key=self._key, value=self._name, lease=self._lease)
        holder, term = await self._put_if(channel, 0, claim)
        self._logged.clear()
        self._timeouts = 0
        self._timeout_s = min(MAX_CALL_TIMEOUT_S, max(CALL_TIMEOUT_S, 2 * (self._clock() - requested_at)))
        is_new = (holder.lease, holder.create_revision) != self._acquired
        highest = self._leadership.highest_term
        is_raised = holder.lease == self._lease and (term <= highest if is_new else term < highest)
        if is_raised:
            offset, put = highest + 1 - holder.create_revision, claim
            if self._own_offset is None:
                put = etcd_pb2.PutRequest(key=self._offset_key, value=b"%d" % offset)
            else:
                self._own_offset = offset  # counts only if etcd confirms that this coordinator still holds the key
            holder, term = await self._put_if(channel, holder.create_revision, put)
        if holder.lease == self._lease:
            if is_new or is_raised or not self._leadership.is_leading:
                log.info("leading", term=term)
            self._acquired = holder.lease, holder.create_revision
            self._leadership.lead(term, requested_at + ttl_s - MARGIN_S)
        else:
            self._leadership.observe(term)
            self._leadership.follow(holder.value.decode(errors="replace"))

    def _timed_out(self) -> None:
        """Count an etcd call that timed out.

        If every etcd server has timed out in turn, assume that etcd is slow and double the timeout.
        """
        self._timeouts += 1
        if self._timeouts % len(self._servers) == 0:
            self._timeout_s = min(MAX_CALL_TIMEOUT_S, 2 * self._timeout_s)

    async def _wait_for_next_round(self, channel: grpc.aio.Channel) -> None:
        """Sleep until the next attempt to win or renew the leadership. A follower wakes early if the leader's etcd key is deleted."""
        for _ in range(round(ROUND_S / POLL_S)):
            await asyncio.sleep(POLL_S)
            if not self._leadership.is_leading and await self._is_free(channel):
                return

    async def _renew_lease(self, channel: grpc.aio.Channel) -> float:
        """Renew the lease, or get a new one if it has expired. Return its TTL in seconds."""
        stub = etcd_pb2_grpc.LeaseStub(channel)
        if self._lease:
            call = stub.LeaseKeepAlive(timeout=self._timeout_s)
            await call.write(etcd_pb2.LeaseKeepAliveRequest(ID=self._lease))
            response = await call.read()
            call.cancel()
            if isinstance(response, etcd_pb2.LeaseKeepAliveResponse) and response.TTL > 0:
                return float(response.TTL)
        granted = await stub.LeaseGrant(etcd_pb2.LeaseGrantRequest(TTL=LEASE_S), timeout=self._timeout_s)
        self._lease = granted.ID
        return float(granted.TTL)

    async def _put_if(self, channel: grpc.aio.Channel, revision: int, put: etcd_pb2.PutRequest) -> tuple[etcd_pb2.KeyValue, int]:
        """Compare-and-swap in etcd: apply `put` only if the leader key was created at `revision`, or is absent if `revision` is 0.

        In either case, return the current leader key and its election term.
        """
        guard = etcd_pb2.Compare(target=etcd_pb2.Compare.CREATE, result=etcd_pb2.Compare.EQUAL, key=self._key, create_revision=revision)
        reads = [_read(self._key), _read(self._offset_key if self._own_offset is None else self._key)]
        request = etcd_pb2.TxnRequest(compare=[guard], success=[etcd_pb2.RequestOp(request_put=put), *reads], failure=reads)
        response = await etcd_pb2_grpc.KVStub(channel).Txn(request, timeout=self._timeout_s)
        holder, offset = (next(iter(each.response_range.kvs), etcd_pb2.KeyValue()) for each in response.responses[-2:])
        if self._own_offset is not None:
            return holder, holder.create_revision + (self._own_offset if holder.lease == self._lease else 0)
        return holder, holder.create_revision + (int(offset.value) if offset.value.isdigit() else 0)

    async def _is_free(self, channel: grpc.aio.Channel) -> bool:
        response = await etcd_pb2_grpc.KVStub(channel).Txn(etcd_pb2.TxnRequest(success=[_read(self._key)]), timeout=self._timeout_s)
        return not response.responses[0].response_range.kvs

    async def _resign(self, channel: grpc.aio.Channel) -> None:
        self._leadership.follow("")
        if self._lease:
            with suppress(grpc.aio.AioRpcError):
                await etcd_pb2_grpc.LeaseStub(channel).LeaseRevoke(etcd_pb2.LeaseRevokeRequest(ID=self._lease), timeout=CALL_TIMEOUT_S)

    def _warn_once(self, why: str) -> None:
        """Log each distinct error once, until etcd responds again."""
        if why not in self._logged:
            self._logged.add(why)
            log.warning("etcd_not_reached", why=why)


def _read(key: bytes) -> etcd_pb2.RequestOp:
    return etcd_pb2.RequestOp(request_range=etcd_pb2.RangeRequest(key=key))
