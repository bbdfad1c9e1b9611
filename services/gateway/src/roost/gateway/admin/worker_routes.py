"""The JSON routes about workers and their memory, for operators."""

import asyncio
from collections.abc import Sequence
from typing import Final

from google.protobuf.json_format import MessageToDict

from roost.client import RoostClient
from roost.client.results import WorkerSnapshot
from roost.cluster.errors import InvalidField
from roost.cluster.gpu_status import GPU_LOST, GpuStatus, describe_device, remedy_for
from roost.cluster.memory.pool_use import gpu_names, pool_uses
from roost.cluster.models.hub_choice import names_of
from roost.cluster.models.replicas import replicas_of
from roost.cluster.models.sources import hub_file, hub_source
from roost.cluster.models.tiers import StorageTier
from roost.cluster.reach import REMEDY
from roost.cluster.replica import model_of
from roost.cluster.worker_state import Liveness, WorkerState
from roost.console.admin_relay import AdminCall
from roost.console.view_model import natural_key
from roost.gateway.admin.bodies import Json, body_of, flag_of, limit_of, text_of

RESTART_GRACE_S: Final = 30.0  # as for `roost restart`
# A file's header is not read for each quantization, so these stand for the KV cache of a first context, and for buffers.
EXTRA_SHARE: Final = 0.15
EXTRA_BYTES: Final = 300_000_000


class WorkerRoutes:
    """Each method serves the route of its name."""

    def __init__(self, client: RoostClient) -> None:
        self._client = client

    async def _workers(self) -> Sequence[WorkerSnapshot]:
        return (await asyncio.to_thread(await self._client.unread_state())).workers

    async def workers(self, call: AdminCall) -> Json:
        """Return each worker's state, and what holds the memory of its GPUs and RAM."""
        text, limit = text_of(call.query, "contains", "").lower(), limit_of(call)
        chosen = [each for each in await self._workers() if text in each.state.node_id.lower()]
        chosen.sort(key=lambda each: natural_key(each.state.node_id))
        return {"workers": list(map(_worker_json, chosen[: limit or None])), "total": len(chosen)}

    async def replicas(self, _: AdminCall) -> Json:
        """Return where each model is loaded, and where it is being downloaded."""
        replicas: dict[str, list[Json]] = {}
        downloads: dict[str, list[Json]] = {}
        for state in (each.state for each in await self._workers() if each.liveness is not Liveness.DEAD):
            for name, model in state.models.items():
                for status in replicas_of(model):
                    replica: dict[str, object] = {"worker": state.node_id, "is_ready": status.is_ready, "pinned": status.is_pinned}
                    if model.replicas:
                        replica |= {"replica": status.number, "gpus": list(gpu_names(state, status))}
                    replicas.setdefault(name, []).append(replica)
            for subject, stored in state.stored.items():
                if stored.tier is StorageTier.FETCHING:
                    download = {"worker": state.node_id, "done_bytes": stored.done_bytes, "size_bytes": stored.size_bytes}
                    downloads.setdefault(model_of(subject), []).append(download)
        return {"replicas": replicas, "downloads": downloads}

    async def fits(self, call: AdminCall) -> Json:
        """Return a model's memory on each device of each worker."""
        fits = await self._client.admin.fits(text_of(call.query, "model"))
        return {"fits": [MessageToDict(each, preserving_proto_field_name=True, always_print_fields_with_no_presence=True) for each in fits]}

    async def quantizations(self, call: AdminCall) -> Json:
        """Return the models of a pasted hub name's repository, and where each would fit."""
        written = text_of(call.query, "source").strip()
        file = hub_file(hub_source(written) or f"hf:{written}")
        repository = f"hf:{file.repository}{'' if file.revision == 'main' else f'@{file.revision}'}"
        offered = await self._client.admin.on_behalf_of(call.caller.name).quantizations(repository)
        states = [each.state for each in await self._workers() if each.liveness is Liveness.LIVE]
        rows = []
        for each in offered:
            source, fits = f"{repository}:{each.tag}", _where(each.size_bytes, states)
            rows.append({"tag": each.tag, "size_bytes": each.size_bytes, "source": source, "name": names_of(source)[0], "fits": fits})
        return {"quantizations": rows}

    async def drain(self, call: AdminCall) -> Json:
        """Drain, resume or restart a worker."""
        body = body_of(call, "worker", "resume", "restart")
        worker, resume, restart = text_of(body, "worker"), flag_of(body, "resume"), flag_of(body, "restart")
        if resume and restart:
            raise InvalidField("restart", "cannot be combined with resume")
        if restart:
            await self._client.admin.check_no_failed_change([worker])
        grace_s = RESTART_GRACE_S if restart else None
        unfinished = await self._client.drain_worker(worker, resume=resume, grace_s=grace_s, restart=restart, on_behalf_of=call.caller.name)
        return {"unfinished": unfinished}


def _where(size_bytes: int, states: Sequence[WorkerState]) -> str:
    """Return the best place for a file on any worker: "gpu", "gpu_and_ram", "ram", or "" if there is none."""
    needed_bytes = size_bytes * (1 + EXTRA_SHARE) + EXTRA_BYTES
    able = [state for state in states if needed_bytes <= state.memory_capacity_bytes]
    if any(needed_bytes <= sum(pool.capacity_bytes for pool in state.pools[1:]) for state in able):
        return "gpu"
    if any(state.pools[1:] for state in able):
        return "gpu_and_ram"
    return "ram" if able else ""


def _worker_json(worker: WorkerSnapshot) -> Json:
    state = worker.state
    pools: list[Json] = [
        {
            "name": use.pool.name if use.is_gpu else "RAM",
            "device": use.pool.device,
            "capacity_bytes": use.pool.capacity_bytes,
            "used_bytes": use.pool.used_bytes,
            "other_bytes": use.pool.other_bytes,
            "models": [{"name": status.name, "size_bytes": size_bytes} for status, size_bytes in use.models],
        }
        for use in pool_uses(state)
    ]
    ram = {
        "name": "RAM",
        "device": "",
        "capacity_bytes": state.memory_capacity_bytes,
        "used_bytes": state.memory_used_bytes,
        "other_bytes": 0,
        "models": [{"name": name, "size_bytes": status.size_bytes} for name, status in sorted(state.models.items())],
    }
    return {
        "name": state.node_id,
        "state": "draining" if state.is_draining and worker.liveness is Liveness.LIVE else worker.liveness.value,
        "busy_slots": state.busy_slots,
        "slots": state.slots,
        "queued": state.queue_depth,
        "device": describe_device(GpuStatus(state.gpu_state, state.gpu_names, state.gpu_problem)),
        "gpu_remedy": remedy_for(state.gpu_problem) if state.gpu_state == GPU_LOST else "",
        "reach": state.reach,
        "reach_remedy": f"No gateway can call it: {state.reach_problem}. To fix that, {REMEDY}." if state.reach_problem else "",
        "pools": [*pools[1:], *pools[:1]] or [ram],
    }
