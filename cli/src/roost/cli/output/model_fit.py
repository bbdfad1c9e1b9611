"""Show how a model's memory is divided among each worker's GPUs and RAM."""

from collections.abc import Iterator, Sequence
from typing import Any

from roost.cli.output.tables import size_text
from roost.cluster.gpu_status import ON_CPU, ON_GPU, remedy_for
from roost.cluster.plurals import count_text
from roost.infra.catalogue_file import truncate_names
from roost.v1.admin_pb2 import DeviceMemory, ModelFit


def fit_json(fit: ModelFit) -> dict[str, Any]:
    """Return a fit with the fields of its message."""
    return {**_fields(fit), "devices": [_fields(device) for device in fit.devices]}


def _fields(message: ModelFit | DeviceMemory) -> dict[str, Any]:
    return {field.name: getattr(message, field.name) for field in message.DESCRIPTOR.fields}


def fit_lines(fits: Sequence[ModelFit], *, is_one_machine: bool = False) -> Iterator[str]:
    """Yield a paragraph for each set of workers with the same fit."""
    workers: dict[tuple[str, ...], list[str]] = {}
    for fit in fits:
        if fit.devices:
            lines = (_shape(fit), *_rows(fit), *_device(fit), *_lost_gpu(fit), *_lost_slots(fit), *_abilities(fit))
            workers.setdefault(lines, []).append(fit.worker)
        elif fit.problem and not fit.refusal:
            workers.setdefault((f"its memory is unknown ({fit.problem})",), []).append(fit.worker)
    for (title, *details), names in workers.items():
        place = "this machine" if is_one_machine else ", ".join(truncate_names(names))
        yield from ("", f"On {place}: {title}", *(f"  {line}" for line in details))


def _shape(fit: ModelFit) -> str:
    state = "loaded with" if fit.is_loaded else "needs about the memory below for"
    if fit.is_asleep:
        state = "asleep; it wakes with"
    elif fit.replicas > 1:
        state = f"{fit.replicas} replicas, the first with"
    slots = count_text(fit.slots, "slot")
    tokens = count_text(fit.context_tokens, "token")
    context = f" and {tokens} of context" if fit.context_tokens else ""
    if fit.cache_tokens > fit.context_tokens:
        context += f" each, in a shared KV cache of {fit.cache_tokens:,} tokens"
    elif fit.cache_tokens and fit.slots > 1:
        context += ", which they share"
    limits = [f"{fit.max_slots} slots"] if fit.max_slots > fit.slots else []
    if fit.max_context_tokens > fit.context_tokens:
        limits.append(f"{fit.max_context_tokens:,} tokens")
    elif fit.max_cache_tokens > fit.cache_tokens:
        limits.append(f"a KV cache of {fit.max_cache_tokens:,} tokens, if memory allows")
    return f"{state} {slots}{context}" + (f"; grows on demand up to {' or '.join(limits)}" if limits and not fit.refusal else "")


def _rows(fit: ModelFit) -> Iterator[str]:
    rows = [["", "WEIGHTS", "KV CACHE", "BUFFERS", "TOTAL"] if fit.layers else ["", "TOTAL"]]
    gpus = sum(device.is_gpu for device in fit.devices)
    for number, device in enumerate(fit.devices, 1):
        gpu = "GPU" if gpus == 1 else f"GPU {number}/{gpus}"  # the worker picks the cards at each load
        parts = device.weights_bytes, device.kv_cache_bytes, device.buffers_bytes
        rows.append([gpu if device.is_gpu else "RAM", *map(size_text, (*parts, sum(parts)) if fit.layers else [sum(parts)])])
    return (name.ljust(7) + "".join(cell.rjust(10) for cell in cells) for name, *cells in rows)


def _lost_slots(fit: ModelFit) -> Iterator[str]:
    if fit.slots < fit.wanted_slots and not fit.refusal:
        yield f"The worker's memory holds only {fit.slots} of its {fit.wanted_slots} slots. Raise --memory or ROOST_WORKER_MEMORY."


def _abilities(fit: ModelFit) -> Iterator[str]:
    if fit.lacks_tools:
        yield "It cannot call tools."
    elif fit.has_tools:
        yield "It can call tools."
    if fit.has_mtp_head:
        yield "The file has a multi-token prediction head. It is used if options.speculative is draft-mtp."


def _device(fit: ModelFit) -> Iterator[str]:
    """Yield where a loaded model was observed to run, or else where its layers would go."""
    is_planned_for_gpus = any(device.is_gpu for device in fit.devices)
    if is_planned_for_gpus and fit.device in ("", ON_GPU):
        yield from _in_ram(fit)
    elif is_planned_for_gpus:
        yield "The GPU memory is only reserved: its server has not been seen to use any, and may be running on the CPU."
    elif fit.device == ON_GPU:
        yield "It runs on the GPU, which shares the RAM."
    elif fit.device == ON_CPU:
        yield "It runs on the CPU."


def _lost_gpu(fit: ModelFit) -> Iterator[str]:
    if fit.gpu_problem:
        yield f"A GPU is lost ({fit.gpu_problem}). To get it back: {remedy_for(fit.gpu_problem)}."


def _in_ram(fit: ModelFit) -> Iterator[str]:
    if fit.layers:
        parts = [f"{fit.layers - fit.gpu_layers} of {fit.layers} layers"] if fit.gpu_layers < fit.layers else []
        if fit.host_expert_bytes:
            parts.append(f"{size_text(fit.host_expert_bytes)} of experts")
        yield f"In RAM: {', and '.join(parts)}." if parts else f"All {fit.layers} layers are on GPUs."


def totals_note(fits: Sequence[ModelFit]) -> list[str]:
    """Return a paragraph that says why the totals exceed the model's size in other listings, if they do."""
    has_file = any(fit.layers for fit in fits)
    has_gpu = any(device.is_gpu for fit in fits for device in fit.devices)
    lines = []
    if has_gpu:
        lines.append("A GPU's total is what `roost top --gpus` counts. It includes the driver's part for the process.")
    if has_file:
        lines.append("The SIZE in `roost models` and `roost top` is the file alone.")
    elif has_gpu:
        lines.append("The SIZE in `roost models` and `roost top` is without the driver's part.")
    return ["", *lines] if lines else []
