"""Runs in a pod: send requests to the gateways' Service without retries until /tmp/stop exists, and print one JSON line for each.

Arguments: the Service's name, the tokens of a long stream, and for TLS a folder with certificates.
"""

import contextlib
import http.client
import itertools
import json
import ssl
import sys
import threading
import time
from pathlib import Path

import grpc

from roost.api.v1 import inference_pb2, inference_pb2_grpc

STOP = Path("/tmp/stop")  # noqa: S108 - in the pod
SHORT_TOKENS = 10
TIMEOUT_S = 400


def http_client(host, certificates, *, streams=True, keeps_connection=True):
    if certificates:
        context = ssl.create_default_context(cafile=certificates / "ca.crt")
        context.load_cert_chain(certificates / "tls.crt", certificates / "tls.key")
        connection = http.client.HTTPSConnection(host, 8080, timeout=TIMEOUT_S, context=context)
    else:
        connection = http.client.HTTPConnection(host, 8080, timeout=TIMEOUT_S)

    def send(tokens):
        body = {"model": "tiny", "prompt": "x", "max_tokens": tokens, "seed": 1, "stream": streams}
        with contextlib.ExitStack() as closing:
            closing.callback(connection.close)
            connection.request("POST", "/v1/completions", json.dumps(body), {"content-type": "application/json"})
            response = connection.getresponse()
            assert response.status == 200, (response.status, response.read())
            events = (line[6:] for line in response if line.startswith(b"data: {")) if streams else [response.read()]
            for event in map(json.loads, events):
                assert "error" not in event, event
                yield "".join(choice["text"] for choice in event["choices"])
            if keeps_connection:
                closing.pop_all()

    return send


def grpc_client(host, certificates):
    options = [("grpc.use_local_subchannel_pool", 1)]
    if certificates:
        credentials = grpc.ssl_channel_credentials(*((certificates / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")))
        channel = grpc.secure_channel(f"{host}:9080", credentials, options)
    else:
        channel = grpc.insecure_channel(f"{host}:9080", options)

    def send(tokens):
        request = inference_pb2.CompleteRequest(model="tiny", prompt="x", sampling={"max_tokens": tokens, "seed": 1})
        for response in inference_pb2_grpc.InferenceStub(channel).StreamComplete(request, timeout=TIMEOUT_S):
            if response.delta.content:
                yield response.delta.content

    return send


def report(**fields):
    sys.stdout.write(json.dumps(fields) + "\n")


def repeat(name, send, tokens):
    has_started = False
    while not STOP.exists():
        times, text, error = [time.monotonic()], "", ""
        try:
            for piece in send(tokens):
                times.append(time.monotonic())
                text += piece
                if not has_started:
                    has_started = True
                    report(started=name)
        except Exception as failure:  # noqa: BLE001 - reported to the test
            error = f"{time.strftime('%X')} {failure!r}"
            time.sleep(0.5)
        pause_s = max((after - before for before, after in itertools.pairwise(times)), default=0)
        report(client=name, tokens=tokens, text=hash(text), error=error, seconds=times[-1] - times[0], pause_s=pause_s)


def main(host, long_tokens, folder=""):
    certificates = Path(folder) if folder else None
    clients = {
        "kept": (http_client(host, certificates), SHORT_TOKENS),
        "kept, unstreamed": (http_client(host, certificates, streams=False), SHORT_TOKENS),
        "new connections": (http_client(host, certificates, keeps_connection=False), SHORT_TOKENS),
        "grpc": (grpc_client(host, certificates), SHORT_TOKENS),
        "long 1": (http_client(host, certificates), int(long_tokens)),
        "long 2": (http_client(host, certificates), int(long_tokens)),
        "long grpc": (grpc_client(host, certificates), int(long_tokens)),
    }
    report(clients=list(clients))
    threads = [threading.Thread(target=repeat, args=(name, *client)) for name, client in clients.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main(*sys.argv[1:])
