"""Runs in a pod without credentials: call every TCP port of the given pods, and print each call's outcome as JSON.

Arguments: COMPONENT=ADDRESS for each pod.
"""

import http.client
import json
import sys

import grpc

METRICS_PORTS = {"coordinator": [9100], "worker": [9101, 9201], "gateway": [9180]}
METHODS = {
    "coordinator": {9000: "/roost.v1.Scheduler/GetClusterState"},
    "worker": {8001: "/roost.v1.Worker/GetState", 7846: "/roost.v1.Gossip/GetMembers"},
    "gateway": {9080: "/roost.api.v1.Inference/ListModels"},
}


def status_of(host, port, path):
    connection = http.client.HTTPConnection(host, port, timeout=60)
    connection.request("GET", path)
    return connection.getresponse().status


def code_of(host, port, method):
    with grpc.insecure_channel(f"{host}:{port}") as channel:
        try:
            channel.unary_unary(method)(b"", timeout=60)
        except grpc.RpcError as error:
            return error.code().name
    return "OK"


def outcomes(component, host):
    for port in METRICS_PORTS[component]:
        yield f"{host}:{port}/metrics", status_of(host, port, "/metrics")
        if port != 9101:  # a worker has no console
            yield f"{host}:{port}/console/events", status_of(host, port, "/console/events")
    for port, method in METHODS[component].items():
        yield f"{host}:{port}{method}", code_of(host, port, method)
    if component == "gateway":
        yield f"{host}:8080/v1/models", status_of(host, 8080, "/v1/models")


if __name__ == "__main__":
    print(json.dumps({call: outcome for pod in sys.argv[1:] for call, outcome in outcomes(*pod.split("="))}))
