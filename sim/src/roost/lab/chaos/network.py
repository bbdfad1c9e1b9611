"""Network faults: dropped packets, garbage bytes and misbehaving clients."""

import asyncio
import json
import random
import socket
from contextlib import suppress
from typing import Final

import grpc

from roost.cli.local.process_specs import ProcessSpec
from roost.lab.chaos.core.scenario import FaultKind
from roost.relay.routes import COMPLETIONS
from roost.v1 import worker_pb2
from roost.v1.worker_pb2_grpc import WorkerStub

HOST: Final = "127.0.0.1"
GARBAGE_S: Final = 1.0  # per process
PACKETS_PER_S: Final = 10_000
BATCH: Final = 50  # datagrams per port between clock checks, plus 1 TCP connection
MISBEHAVE_S: Final = 3.0
MISBEHAVING_CLIENTS: Final = 4  # of each kind
LONG_OUTPUT_TOKENS: Final = 400  # tokens; enough to leave a backlog when a client stops reading
_IPTABLES: Final = "iptables"


def etcd_address_for(coordinator: str) -> str:
    """Return the coordinator's own loopback address for etcd, so that an iptables rule can cut off this coordinator alone."""
    return f"127.0.0.{10 + int(coordinator.partition('-')[2] or 1)}"


def _rules(kind: FaultKind, spec: ProcessSpec) -> list[list[str]]:
    """Return the iptables rules that drop a process's packets for this kind of network fault."""
    port = str(spec.ports[0].port)  # for a sidecar, its gossip port
    match kind:
        case FaultKind.DROP_RESPONSES:
            return [["OUTPUT", "-p", "tcp", "--sport", port, "-j", "DROP"]]
        case FaultKind.PACKET_LOSS:
            random_match = ["-m", "statistic", "--mode", "random", "--probability", "0.25"]
            return [["INPUT", "-p", "udp", "--dport", port, *random_match, "-j", "DROP"]]
        case FaultKind.DROP_INBOUND_GOSSIP:
            return [["INPUT", "-p", protocol, "--dport", port, "-j", "DROP"] for protocol in ("udp", "tcp")]
        case FaultKind.DROP_UDP:
            return [["INPUT", "-p", "udp", direction, port, "-j", "DROP"] for direction in ("--dport", "--sport")]
        case FaultKind.DROP_TCP:
            return [["INPUT", "-p", "tcp", "--dport", port, "-j", "DROP"]]
        case FaultKind.DROP_ETCD:
            return [["OUTPUT", "-d", etcd_address_for(spec.name), "-j", "DROP"]]
    raise AssertionError(f"{kind} drops nothing")


class NetworkFaults:
    """The iptables DROP rules currently installed."""

    def __init__(self) -> None:
        self._rules: list[list[str]] = []

    async def drop_packets(self, kind: FaultKind, spec: ProcessSpec) -> None:
        for rule in _rules(kind, spec):
            await run_program(_IPTABLES, "--wait", "--append", *rule)
            self._rules.append(rule)

    async def heal(self) -> None:
        """Remove all installed rules."""
        while self._rules:
            await run_program(_IPTABLES, "--wait", "--delete", *self._rules[-1])
            self._rules.pop()


async def run_program(*command: str) -> None:
    """Run a command. Raises OSError if it fails."""
    process = await asyncio.create_subprocess_exec(*command)
    if await process.wait():
        raise OSError(f"{' '.join(command)} failed")


async def send_garbage(spec: ProcessSpec, rng: random.Random) -> None:
    """Send random bytes over UDP and TCP to each of a process's ports for GARBAGE_S seconds."""
    loop = asyncio.get_running_loop()
    ends = loop.time() + GARBAGE_S
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
        datagrams.setblocking(False)
        while loop.time() < ends:
            for wanted in spec.ports:
                for _ in range(BATCH):
                    with suppress(OSError):  # ignore a full buffer or a port without a UDP listener
                        datagrams.sendto(rng.randbytes(rng.randrange(1, 1400)), (HOST, wanted.port))
                await _garbled_connection(wanted.port, rng)
            await asyncio.sleep(BATCH * len(spec.ports) / PACKETS_PER_S)


async def _garbled_connection(port: int, rng: random.Random) -> None:
    with suppress(OSError, TimeoutError):
        async with asyncio.timeout(GARBAGE_S):
            _, writer = await asyncio.open_connection(HOST, port)
            writer.write(rng.randbytes(rng.randrange(1, 5_000)))
            writer.close()
            await writer.wait_closed()


async def run_misbehaving_clients(spec: ProcessSpec, model: str) -> None:
    """Call a worker with misbehaving clients that disconnect after the first message, stop reading, or read slowly."""
    ends = asyncio.get_running_loop().time() + MISBEHAVE_S
    async with asyncio.TaskGroup() as tasks:
        for number in range(3 * MISBEHAVING_CLIENTS):
            tasks.create_task(_misbehaving_client(spec.ports[0].port, model, ends, reads_every_s=(0.0, MISBEHAVE_S, 0.3)[number % 3]))


async def _misbehaving_client(port: int, model: str, ends: float, *, reads_every_s: float) -> None:
    """Act as a slow client: keep calling a worker, but read only one response message every `reads_every_s` seconds.

    If `reads_every_s` is 0.0, disconnect after each call's first message instead.
    """
    clock = asyncio.get_running_loop().time
    body = json.dumps({"prompt": "odd", "max_tokens": LONG_OUTPUT_TOKENS, "stream": True}).encode()
    envelope = worker_pb2.RequestEnvelope(model=model, reports_acceptance=True)
    headers = ("content-type", "application/json")
    request = worker_pb2.ForwardRequest(envelope=envelope, method="POST", path=COMPLETIONS.path, headers=headers, body=body, stream=True)
    while clock() < ends:
        async with grpc.aio.insecure_channel(f"{HOST}:{port}") as channel:
            call = WorkerStub(channel).Forward(request)
            with suppress(grpc.aio.AioRpcError):
                await call.read()
                while reads_every_s and clock() < ends:
                    await asyncio.sleep(min(reads_every_s, max(0.0, ends - clock())))
                    await call.read()
        await asyncio.sleep(0.05)
