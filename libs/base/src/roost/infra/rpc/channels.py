"""Open gRPC channels with Roost's common keepalive, message size and retry settings."""

import json
from typing import Final

import grpc

from roost.infra.tls import TlsFiles, channel_credentials

MAX_FORWARD_BYTES: Final = 80 << 20  # a forwarded body may have 64 MiB, beside the text to continue
MAX_MESSAGE_BYTES: Final = 16 << 20  # a prompt may have 8 MiB
MAX_HEADERS_BYTES: Final = 64 * 1024  # per call; large tokens plus proxy and trace headers exceed gRPC's default of 8 KiB
MAX_REPORT_BYTES: Final = 2 << 20  # limit for servers that accept no prompts; a report of 10,000 models is 1 MiB
WIDE_WINDOW_BYTES: Final = 16 << 20  # for a call that carries bulk data; half of it is always open: 1 Gbit/s at 67 ms
KEEPALIVE_S: Final = 20.0  # idle time before a ping; servers allow 1 ping per 10 s
KEEPALIVE_TIMEOUT_S: Final = 5.0  # wait for the ping's ack, so a dead peer is detected within 25 s
# A server waits longer. It hears nothing while it streams, so it pings during every long response, and a short outage must not end that.
SERVER_KEEPALIVE_TIMEOUT_S: Final = 20.0
APPLICATION_KEEPALIVE_S: Final = 7200.0  # grpcio's default: an application cannot answer while it runs a tool or stands at a breakpoint
HEARTBEATS_KEY: Final = "roost-heartbeats"  # metadata with which a caller asks for heartbeats while its request is arriving
RETRIES: Final = 4  # after the first attempt; gRPC's maximum
RECONNECT_S: Final = (0.1, 2.0)  # initial and maximum reconnect backoff; short, so that a restarted peer is used quickly
CONNECT_TIMEOUT_S: Final = 5.0  # an address counts as down if the handshake takes longer

_SERVICE_CONFIG: Final = {
    "methodConfig": [
        {
            "name": [{}],
            "retryPolicy": {
                "maxAttempts": RETRIES + 1,
                "initialBackoff": "0.05s",
                "maxBackoff": "1s",
                "backoffMultiplier": 2,
                "retryableStatusCodes": ["UNAVAILABLE"],
            },
        }
    ]
}


def keepalive_options(every_s: float, timeout_s: float) -> tuple[tuple[str, int], ...]:
    """Return gRPC options that detect a dead peer within `every_s + timeout_s`.

    In grpcio 1.85, `keepalive_timeout_ms` is not enough: the connection closes only after `ping_timeout_ms`, 1 minute by default. That
    timeout also applies to BDP probes, which gRPC sends whenever data arrives. A peer that paused for just over `timeout_s` would then lose
    all its streams, so BDP probes are disabled.
    """
    return (
        ("grpc.keepalive_time_ms", round(every_s * 1000)),
        ("grpc.keepalive_timeout_ms", round(timeout_s * 1000)),
        ("grpc.http2.ping_timeout_ms", round(timeout_s * 1000)),
        ("grpc.http2.bdp_probe", 0),  # also stops unread calls from buffering megabytes, without slowing the others
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),  # keep pinging on idle streams
    )


_OPTIONS: Final[tuple[tuple[str, int | str], ...]] = (
    ("grpc.max_send_message_length", MAX_FORWARD_BYTES),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    *keepalive_options(KEEPALIVE_S, KEEPALIVE_TIMEOUT_S),
    ("grpc.initial_reconnect_backoff_ms", round(RECONNECT_S[0] * 1000)),
    ("grpc.max_reconnect_backoff_ms", round(RECONNECT_S[1] * 1000)),
    ("grpc.min_reconnect_backoff_ms", round(CONNECT_TIMEOUT_S * 1000)),  # gRPC's name for the timeout of one attempt
    ("grpc.use_local_subchannel_pool", 1),  # a new channel does not inherit an older channel's backoff
    ("grpc.enable_http_proxy", 0),  # cluster members connect directly, ignoring proxy settings
)
_BULK_OPTIONS: Final = (("grpc.http2.lookahead_bytes", WIDE_WINDOW_BYTES), ("grpc.http2.max_frame_size", 1 << 20))
_RETRY_OPTIONS: Final = (("grpc.service_config", json.dumps(_SERVICE_CONFIG)),)


def open_channel(target: str, *, tls: TlsFiles | None = None, has_retries: bool = True, is_bulk: bool = False) -> grpc.aio.Channel:
    """Open a lazily connecting channel to `target` ("HOST:PORT"). The caller must close it.

    A call that fails with UNAVAILABLE before any response is retried up to RETRIES times, unless the server forbids that with
    `grpc-retry-pushback-ms`. Pass `has_retries=False` to fail fast and try another server. `is_bulk` lets a distant server send at
    the link's speed, and each call buffer megabytes. Raises CannotStart if a TLS file cannot be read.
    """
    options = (*_OPTIONS, *(_RETRY_OPTIONS if has_retries else ()), *(_BULK_OPTIONS if is_bulk else ()))
    if tls is None:
        return grpc.aio.insecure_channel(target, options=options)
    return grpc.aio.secure_channel(target, channel_credentials(tls), options=options)
