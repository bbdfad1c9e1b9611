"""Construct the gateway's components and run them."""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from prometheus_client import CollectorRegistry

from roost.api.v1 import inference_pb2_grpc as api_pb2_grpc
from roost.client import RoostClient
from roost.cluster.readiness import READY_SERVICE
from roost.console.pages import console
from roost.flow.schedulers import parse_schedulers
from roost.gateway.admin.cluster_access import ClusterAccess
from roost.gateway.admin.own_routes import OwnRoutes
from roost.gateway.admin.routes import AdminRoutes
from roost.gateway.admin.running import RunningRequests
from roost.gateway.api.application import HttpApplication, HttpAuthenticator, HttpGate
from roost.gateway.backend import Backend
from roost.gateway.console_source import GatewayConsoleSource
from roost.gateway.http.origins import AllowedOrigins, with_cors
from roost.gateway.http.server import http_server
from roost.gateway.metrics import GatewayMetrics
from roost.gateway.models.directory import ModelDirectory
from roost.gateway.models.expiry import ModelExpirer
from roost.gateway.models.limits import ModelLimits
from roost.gateway.models.saved_routes import SavedRoutes
from roost.gateway.peers.links import HubLinks
from roost.gateway.peers.response_store import ResponseStore, ResponseStoreLimits
from roost.gateway.peers.responses import SharedResponses
from roost.gateway.peers.tenant_limits import SharedLimits
from roost.gateway.playground import GatewayPlayground
from roost.gateway.records.recorder import RequestRecorder
from roost.gateway.requests.admission import OpenRequests, TrackingInterceptor
from roost.gateway.requests.gauges import update_gauges
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.reporting import RequestReporter
from roost.gateway.requests.request import GatewayLimits
from roost.gateway.router.router import Router
from roost.gateway.servicers.api import SERVICE as API_SERVICE
from roost.gateway.servicers.api import ApiServicer
from roost.gateway.servicers.api_calls import ApiCalls
from roost.gateway.servicers.endpoint_picker import EndpointPicker
from roost.gateway.servicers.open_inference import OpenInferenceServicer
from roost.gateway.settings import DEFAULT_DRAIN_TIMEOUT_S, GatewaySettings
from roost.gateway.shutdown import drain
from roost.gateway.translation.ollama_management import ModelManager
from roost.gateway.upstreams import UpstreamPicker
from roost.gateway.worker_metrics import WorkerMetricsRelay
from roost.infra.auth.audit import Audit
from roost.infra.auth.docker_host import find_host_addresses
from roost.infra.auth.sign_in import SIGN_IN_FILE
from roost.infra.auth.token_file import TokenFile
from roost.infra.process.rollout import take_rollout_mark
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.h2.client.channel import open_native_channel
from roost.infra.rpc.server import RpcServer, ServiceBinding, rpc_server
from roost.infra.telemetry.exposition import serve_metrics
from roost.infra.telemetry.logs import get_logger
from roost.infra.telemetry.metrics import ServiceMetrics
from roost.infra.telemetry.tracing import export_spans
from roost.v1 import endpoint_picking_pb2_grpc, open_inference_pb2_grpc

STOP_GRACE_S: Final = DEFAULT_DRAIN_TIMEOUT_S
LIVENESS: Final = "liveness"  # the health service names that Kubernetes probes of an endpoint picker use
READINESS: Final = "readiness"
PROXY_HEALTH: Final = "roost.v1.Inference"  # no service has this name, but the manual's proxies check it


@dataclass(frozen=True, slots=True)
class RunningGateway:
    """The ports that a running gateway listens on."""

    http_port: int
    port: int
    metrics_port: int


@contextlib.asynccontextmanager
async def gateway(  # noqa: PLR0915 - it only connects the parts
    settings: GatewaySettings,
    *,
    stop_grace_s: float | None = None,
    grpc_host: str = "",
    other_metrics: Sequence[CollectorRegistry] = (),
    is_one_machine: bool = False,
) -> AsyncIterator[RunningGateway]:
    """Run a gateway for the duration of the block, then drain its requests and close the ports.

    HTTP and gRPC requests share one grace period: `stop_grace_s`, or else `settings.drain_timeout_s`. Those still open after it end with
    ServerStopping. With `grpc_host`, gRPC listens there and only HTTP on `settings.host`. Its /metrics also has `other_metrics`.
    `is_one_machine` gives it the console and the messages of `roost serve`.

    Raises CannotStart if a port is taken or a TLS file cannot be read. The cluster need not be reachable at startup.
    """
    registry = CollectorRegistry()
    service_metrics = ServiceMetrics("gateway", registry)
    limits = GatewayLimits(
        settings.max_requests,
        settings.patience_s,
        settings.timeout_s,
        settings.request_memory_bytes,
        settings.background_wait_s,
    )
    cluster_access = ClusterAccess(settings)
    access = replace(settings.access, keys=cluster_access.keys, has_tenants=settings.tenants is not None)
    sign_in_token = None if settings.has_credentials else _sign_in_token(cluster_access.folder)
    console_access = replace(access, host_addresses=find_host_addresses(os.environ), sign_in_token=sign_in_token)
    dial = partial(open_native_channel, tls=settings.cluster_tls) if settings.front == "native" else None
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(
            Router(settings.cluster, tls=settings.cluster_tls, dial_worker=dial, dial_decider=dial, names_workers=not is_one_machine)
        )
        spans = stack.enter_context(export_spans("gateway"))
        models = ModelDirectory(client, time.monotonic)
        stack.push_async_callback(models.close)
        await stack.enter_async_context(SavedRoutes(cluster_access.folder, client, models).running())
        recorder = RequestRecorder(
            cluster_access.coordinators,
            settings.cluster_tls,
            cluster_access.folder,
            registry,
            cluster_access.keys,
            lambda: cluster_access.follower.last,
        )
        await stack.enter_async_context(recorder.running())
        metrics = GatewayMetrics(registry)
        reporter = RequestReporter(metrics, recorder, spans, settings.log_requests, time.monotonic)
        model_limits = ModelLimits(cluster_access.keys, models)
        links = HubLinks([str(target) for target in parse_schedulers(settings.cluster)], settings.cluster_tls, client.worker_channels)
        tenant_limits = SharedLimits(cluster_access.tenants, links)
        responses = SharedResponses(ResponseStore(ResponseStoreLimits(), time.monotonic), links, settings.patience_s)
        await stack.enter_async_context(links.running(responses.answer, tenant_limits.follow_coordinator))
        dialled = client.worker_channels.dialled if settings.front == "native" else None
        generations = Generations(client, limits, model_limits, reporter, tenant_limits=tenant_limits, clock=time.monotonic)
        requests, origins, running = OpenRequests(), AllowedOrigins(settings.origins), RunningRequests(generations)
        audit = Audit(settings.audit_log, get_logger())
        own = OwnRoutes(client, running, model_limits, audit, lambda: {"port": http.port, "has_tls": settings.tls is not None})
        admin = AdminRoutes(client, audit, own)
        expirer = ModelExpirer(client, model_limits)
        stack.push_async_callback(expirer.close)
        backend = Backend(generations, models, expirer, settings.forward_headers.lower().replace(",", " ").split())
        manager = ModelManager(client, is_open=settings.allow_pull)
        application = HttpApplication(
            backend, generations, responses, max_body_bytes=settings.max_body_bytes, admin=admin.respond, manager=manager
        )
        gate = HttpGate(application, origins, HttpAuthenticator(access), requests)
        http = await stack.enter_async_context(
            http_server(
                with_cors(gate, origins), host=settings.host, port=settings.http_port, tls=settings.tls, shares_port=settings.share_ports
            )
        )
        rpc = await stack.enter_async_context(
            rpc_server(
                host=grpc_host or settings.host,
                port=settings.port,
                services=_services(client, generations, backend, settings),
                metrics=service_metrics.grpc,
                shares_port=settings.share_ports,
                tls=settings.tls,
                access=replace(access, trusts_owner=False),  # a proxy that the owner runs relays anybody's calls
                front=settings.front,
                interceptors=(TrackingInterceptor(requests),),
                is_for_applications=True,
                on_dial_in=None if dialled is None else dialled.accept,
            )
        )
        if dialled is not None:
            dialled.port, dialled.trust_domain = rpc.port, settings.trust_domain
            dialled.shares_port = settings.share_ports
        await rpc.set_serving(True, LIVENESS, READINESS, PROXY_HEALTH)
        await rpc.set_serving(cluster_access.has_keys.is_set(), READY_SERVICE)
        console_source = GatewayConsoleSource(client, generations, clock=time.monotonic)
        playground = GatewayPlayground(backend, generations, requests, max_body_bytes=settings.max_body_bytes, clock=time.monotonic)
        pages = stack.enter_context(
            console(
                console_source,
                console_access,
                playground=playground,
                admin=admin.respond,
                is_one_machine=is_one_machine,
                grafana=_grafana_url(),
            )
        )
        endpoint = settings.metrics_endpoint._replace(access=console_access)
        relay = WorkerMetricsRelay(client)
        exposition = stack.enter_context(serve_metrics(registry, endpoint, console=pages, others=other_metrics, workers=relay))
        async with asyncio.TaskGroup() as tasks:
            measuring = tasks.create_task(service_metrics.measure_event_loop_lag())
            counting = tasks.create_task(update_gauges(metrics, generations, cluster_access.keys, time.monotonic))
            watching = tasks.create_task(gate.watch_tokens())
            following = tasks.create_task(cluster_access.run(exposition.port, running))
            readying = tasks.create_task(_become_ready(rpc, cluster_access))
            try:
                yield RunningGateway(http.port, rpc.port, exposition.port)
            finally:
                generations.admission.stop()
                await rpc.set_serving(False)
                readying.cancel()
                await rpc.set_serving(False, READINESS, PROXY_HEALTH, READY_SERVICE)
                grace_s = settings.drain_timeout_s if stop_grace_s is None else stop_grace_s
                until = time.monotonic() + grace_s
                await drain(http, rpc, requests, generations.admission, grace_s=grace_s, shares_ports=settings.share_ports)
                await responses.hand_over()
                if take_rollout_mark() and cluster_access.follower.last.identity:  # the spool ends with the pod
                    await recorder.wait_stored(until - time.monotonic(), lambda: cluster_access.follower.is_connected)
                measuring.cancel()
                counting.cancel()
                watching.cancel()
                following.cancel()


async def _become_ready(rpc: RpcServer, cluster_access: ClusterAccess) -> None:
    await cluster_access.has_keys.wait()
    await rpc.set_serving(True, READY_SERVICE)


def _services(client: RoostClient, generations: Generations, backend: Backend, settings: GatewaySettings) -> Sequence[ServiceBinding]:
    calls = ApiCalls(backend, generations, settings.max_body_bytes)
    open_inference = OpenInferenceServicer(client, generations, calls)
    picker = EndpointPicker(
        UpstreamPicker(client, clock=time.monotonic), max_body_bytes=settings.max_body_bytes, limits=generations.model_limits
    )
    return (
        ServiceBinding(
            API_SERVICE,
            lambda server: api_pb2_grpc.add_InferenceServicer_to_server(ApiServicer(calls), server),
            large_methods=("Chat", "StreamChat", "Complete", "StreamComplete", "Embed", "Rerank", "CountTokens"),
            max_message_bytes=settings.max_body_bytes,
        ),
        ServiceBinding(
            "inference.GRPCInferenceService",
            lambda server: open_inference_pb2_grpc.add_GRPCInferenceServiceServicer_to_server(open_inference, server),
            large_methods=("ModelInfer",),
        ),
        ServiceBinding(
            "envoy.service.ext_proc.v3.ExternalProcessor",
            lambda server: endpoint_picking_pb2_grpc.add_ExternalProcessorServicer_to_server(picker, server),
        ),
    )


def _sign_in_token(folder: Path) -> TokenFile | None:
    """Return the token of the console's sign-in link, or None if the state folder cannot hold it. The APIs need neither."""
    try:
        return TokenFile(folder / SIGN_IN_FILE)
    except CannotStart as error:
        get_logger().warning("sign_in_link_off", why=str(error))
        return None


def _grafana_url() -> str:
    """Return where Compose publishes Grafana, or "" outside Compose."""
    port = os.environ.get("ROOST_GRAFANA_PORT", "")
    return f"http://127.0.0.1:{port}/" if port.isdecimal() else ""
