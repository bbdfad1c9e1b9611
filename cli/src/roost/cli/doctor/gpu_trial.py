"""`roost doctor --gpu`: run a worker in this process, load a model twice, and measure the GPUs around each step. Needs the worker extra.

A vLLM model is then loaded once more, from a spare process. If a server can sleep, its last load also times each kind of wake.
"""

import asyncio
import json
import math
import os
import tempfile
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import psutil
import tomlkit

from roost.cli.doctor.findings import Finding, FindingSeverity, broken, warning
from roost.cli.doctor.gpu_findings import NO_SPARE_FIX, GpuTrial, TrialLoad, check_load, check_spare
from roost.cli.doctor.gpu_probes import INSTALL_FIX, local_gpus, unreadable
from roost.cli.doctor.sleep_trial import SleepTrial
from roost.cluster.catalogue import default_catalogue_text
from roost.cluster.encodings import decoded
from roost.cluster.errors import EngineFailed, InvalidField, RoostError
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, ModelSpec
from roost.cluster.replica import Replica
from roost.cluster.sizes import format_size
from roost.infra.catalogue_file import read_catalogue
from roost.infra.gguf.header import shards_of
from roost.infra.model_folder import is_model_path
from roost.infra.process.startup import CannotStart
from roost.infra.settings import read_settings
from roost.infra.telemetry.logs import configure
from roost.relay.routes import COMPLETIONS, LLAMA_COMPLETION, HttpChunk, HttpRequest
from roost.relay.sse import split_events
from roost.worker.app import RunningWorker, worker
from roost.worker.engines.command.model import CommandModel
from roost.worker.engines.command.starter import is_own_vllm
from roost.worker.engines.interface import MayUseSpare
from roost.worker.execution.runtime import Runtime
from roost.worker.gpu.compute_check import CpuCannotCompare, GpuMiscomputes, check_build, compare_with_cpu
from roost.worker.gpu.devices import GpuReader, GpuUnreadable
from roost.worker.gpu.discovery import FoundGpus
from roost.worker.gpu.monitor import SAMPLE_S, STEP_SHARE
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.requests.generation import GenerationRequest
from roost.worker.settings import WorkerSettings

DEFAULT_MODEL: Final = "smollm2-135m"
PROMPT: Final = "Once upon a time"
MAX_TOKENS: Final = 16
SETTLE_SAMPLES: Final = 5  # the worker updates its count at its next sample; this allows for a slow driver
_HARMLESS_DEFAULTS: Final = frozenset({"temperature", "top_k", "top_p", "min_p", "seed", "stop", "max_tokens"})  # at temperature 0
# A worker that joins no cluster and manages no server, whatever the environment says.
_STANDALONE: Final = {
    **dict.fromkeys(("coordinator_host", "further_coordinators", "sidecar", "adopt", "advertise"), ""),
    **dict.fromkeys(("host", "metrics_host"), "127.0.0.1"),
    **dict.fromkeys(("port", "metrics_port", "lmcache_memory"), "0"),
}

ReportProgress = Callable[[str], None]


async def run_trial(models: Path | None, model: str, report: ReportProgress) -> GpuTrial:
    """Load `model` (default: the smallest) to test the GPUs, reporting progress through `report`. Raises InvalidField or UnknownModel."""
    # A thread of the stopped worker may still write there.
    with tempfile.TemporaryDirectory(prefix="roost-doctor-", ignore_cleanup_errors=True) as folder:
        catalogue, spec = _trial_catalogue(models, model, Path(folder, "models.toml"))
        settings = read_settings(WorkerSettings, {**_STANDALONE, "models": str(catalogue)})
        configure("worker", verbose=False, log_format="json", log_file=Path(folder, "worker.log"))
        async with local_gpus() as (found, gpus, warnings):
            for gpu in gpus:
                report(str(gpu))
            trial = GpuTrial(spec.name, gpus, _preflight_findings(spec, found, warnings))
            if trial.has_passed:
                try:
                    if spec.engine == LLAMA_SERVER:
                        report("checking that llama.cpp computes on the GPU")
                        await check_build(found, os.environ)
                    path = await _download(settings, spec, report)
                    tries_spare = settings.vllm_spare and is_own_vllm(spec)
                    async with worker(settings.model_copy(update={"vllm_spare": False})) as running:
                        await _load_twice(trial, running.runtime, found.reader, report, is_last=not tries_spare)
                    if trial.has_passed and path is not None:
                        await _compare(trial, spec, path, report)
                    if trial.has_passed and tries_spare:
                        async with worker(settings) as running:
                            await _load_from_spare(trial, running, found.reader, report)
                except GpuUnreadable as error:
                    trial.findings.append(unreadable(error, FindingSeverity.BROKEN))
                except GpuMiscomputes as error:
                    trial.findings.append(broken(str(error), "update the driver, or try another build with `roost install-gpu --build`"))
                except (RoostError, CannotStart) as error:
                    trial.findings.append(broken(str(error), "fix the reported error, or try another model with --models and --model"))
            return trial


def _trial_catalogue(models: Path | None, model: str, scratch: Path) -> tuple[Path, ModelSpec]:
    """Choose the model for the GPU test. Return the path to use as the test worker's --models, and the chosen model."""
    if models is not None and models.is_fifo():
        raise InvalidField("models", "must be a file or a folder, not a pipe")
    try:
        if models is None:
            model = model or DEFAULT_MODEL
            scratch.write_text(default_catalogue_text(), "utf-8")
        catalogue = read_catalogue(models or scratch, "--models")
    except CannotStart as error:
        raise InvalidField("models", str(error)) from error
    usable = [spec for spec in catalogue if spec.engine in (LLAMA_SERVER, COMMAND) and spec.gpus != 0]
    spec = catalogue.get(model) if model else min(usable, key=lambda each: each.size_bytes or math.inf, default=None)
    if spec not in usable or spec is None:
        needed = f"an entry of the {LLAMA_SERVER} or {COMMAND} engine, without `gpus = 0`"
        raise InvalidField("model", f"{model} does not run on a GPU; choose {needed}" if model else f"--models needs {needed}")
    if models is not None and is_model_path(models):
        return models, spec
    entries = tomlkit.parse(decoded((models or scratch).expanduser().read_bytes())).unwrap()["models"]
    # External servers are left out, so that the test does not touch them.
    kept = {each.name: entries[each.name] for each in catalogue if each.has_file or each.engine == COMMAND}  # `quantize:` needs others
    scratch.write_text(tomlkit.dumps({"models": kept}), "utf-8")
    return scratch, spec


def _preflight_findings(spec: ModelSpec, found: FoundGpus, warnings: Sequence[Finding]) -> list[Finding]:
    """Check that the model can be tested on this machine's GPUs. Return `warnings` unchanged if it can, and errors if it cannot."""
    has_gpu = found.reader is not None or found.has_unified_memory
    if has_gpu and (found.is_builtin_on_gpu or spec.engine != LLAMA_SERVER):
        return list(warnings)
    if warnings:
        return [each._replace(severity=FindingSeverity.BROKEN) for each in warnings]
    if has_gpu:
        return [broken("llama.cpp is not installed", INSTALL_FIX)]
    fix = "check the driver and CUDA_VISIBLE_DEVICES. For a GPU that is not NVIDIA's, first run `roost install-gpu`"
    return [broken("no GPU was found on this machine", fix)]


async def _download(settings: WorkerSettings, spec: ModelSpec, report: ReportProgress) -> Path | None:
    """Fetch a built-in engine's model ahead of its load, so that the worker can estimate its memory. Return its file."""
    if not spec.has_file:
        return None
    report(f"preparing {spec.name}")
    catalogue = read_catalogue(settings.models, "--models")
    store = ModelStore(catalogue, settings.models_dir.expanduser(), packages=settings.allowed_packages)
    return await store.file_of(spec, lambda line: report(f"  {line}"))


async def _compare(trial: GpuTrial, spec: ModelSpec, path: Path, report: ReportProgress) -> None:
    """Compare the model's tokens with the CPU's, unless its settings make it choose others than the likeliest. Raises GpuMiscomputes."""
    ids = trial.loads[-1].token_ids
    if ids and min(ids) >= 0 and not spec.request.fields - _HARMLESS_DEFAULTS and not spec.request.forced:
        fix = "compare a smaller model with --model"
        if sum(part.stat().st_size for part in shards_of(path)) > psutil.virtual_memory().available:
            trial.findings.append(
                warning(f"the tokens of {spec.name} were not compared with the CPU's, since the free RAM cannot hold it", fix)
            )
            return
        report(f"comparing the tokens of {spec.name} with the CPU's")
        try:
            await compare_with_cpu(path, PROMPT, ids, os.environ)
        except CpuCannotCompare as error:
            trial.findings.append(warning(str(error), fix))
        else:
            trial.compared_tokens = len(ids)


async def _load_twice(trial: GpuTrial, runtime: Runtime, reader: GpuReader | None, report: ReportProgress, *, is_last: bool) -> None:
    for step in ("loading", "reloading"):
        report(f"{step} {trial.model}")
        load = await _try_load(trial, runtime, reader, report, tries_sleep=is_last and step == "reloading")
        trial.loads.append(load)
        if reader is not None and not load.gpus:
            fix = "free GPU memory, and check its `n_gpu_layers` and ROOST_WORKER_GPU_SHARE"
            trial.findings.append(broken(f"{trial.model} was loaded on the CPU", fix))
        trial.findings += [each for each in check_load(trial.model, load) if each not in trial.findings]
        if not trial.has_passed:
            return


async def _load_from_spare(trial: GpuTrial, running: RunningWorker, reader: GpuReader | None, report: ReportProgress) -> None:
    """Compare a start from a ready spare with the last plain one, whose files and compiled kernels were cached too."""
    model, plain = trial.model, trial.loads[-1]
    report("preparing a spare vLLM process")
    if running.spare_keeper is not None and (why := await running.spare_keeper.prepare(model)):
        trial.findings.append(
            warning(f"{model} gets no spare: {why}", "it starts plainly, which only takes longer; see docs/models/vllm.md")
        )
        report(f"loading {model} to time its sleep")
        trial.loads.append(await _try_load(trial, running.runtime, reader, report, tries_sleep=True))
        return
    report(f"loading {model} from the spare")
    trial.loads.append(load := await _try_load(trial, running.runtime, reader, report, tries_sleep=True))
    if not load.is_from_spare:
        trial.findings.append(warning(f"{model} failed to start from a spare, and was started plainly", NO_SPARE_FIX))
        return
    report(f"  {load.load_s:.1f} s against {plain.load_s:.1f} s, with {'the same' if load.text == plain.text else 'another'} text")
    trial.findings += [each for each in (*check_load(model, load), *check_spare(model, plain, load)) if each not in trial.findings]


async def _generate(model: str, runtime: Runtime) -> tuple[list[str], tuple[int, ...]]:
    """Return the text of each token of a greedy completion, and their ids, which only llama.cpp's own route gives. Raises RoostError."""
    spec = runtime.core.catalogue.get(model)
    route, fields = (
        COMPLETIONS,
        {"prompt": PROMPT, "temperature": 0, "stream": True, "max_tokens": min(MAX_TOKENS, spec.max_tokens or MAX_TOKENS)},
    )
    if spec.engine == LLAMA_SERVER:  # the file's own samplers would choose other tokens than the likeliest
        route = LLAMA_COMPLETION
        fields |= {"return_tokens": True, "samplers": ["temperature"], "mirostat": 0}
    request = GenerationRequest(model, HttpRequest(route.path, json.dumps(fields).encode(), is_stream=True))
    async with aclosing(runtime.generate(request)) as events:
        chunks = [event async for event in events if isinstance(event, HttpChunk)]
    body = b"".join(chunk.body for chunk in chunks)
    if chunks and chunks[0].status >= 400:
        raise EngineFailed(model, f"its server returned {chunks[0].status}: {body[:300].decode(errors='replace')}")
    parts = [data for _, data in split_events(body) if data is not None]
    if route is LLAMA_COMPLETION:
        parts = [part for part in parts if part.get("tokens") and not part.get("prompt_progress")]
        return [part["content"] for part in parts], tuple(token for part in parts for token in part["tokens"])
    return [choice["text"] for part in parts for choice in part.get("choices", ()) if choice.get("text")], ()


async def _text(model: str, runtime: Runtime) -> str:
    texts, _ = await _generate(model, runtime)
    return "".join(texts)


async def _try_load(trial: GpuTrial, runtime: Runtime, reader: GpuReader | None, report: ReportProgress, *, tries_sleep: bool) -> TrialLoad:
    """Load a model, generate text and unload the model, reading the GPU driver's memory use after each step."""
    model = trial.model
    before, estimate = await _used(reader), runtime.core.catalogue.get(model).footprint
    load_s = (await runtime.load(model, is_pinned=True)).elapsed_s  # pinned, or `idle_unload_s` could end it early
    texts, ids = await _generate(model, runtime)
    report(f"  loaded in {load_s:.1f} s, generated {len(texts)} tokens")
    residency = runtime.core.cache.get(Replica(model))
    server: object = residency and runtime.host.model_of(residency)
    is_from_spare = isinstance(server, MayUseSpare) and bool(server.spare_use)
    load = TrialLoad(load_s, len(texts), text="".join(texts), is_from_spare=is_from_spare, token_ids=ids)
    if reader is None or residency is None or residency.footprint is None or not (cards := residency.footprint.cards):
        runtime.unpin(model)
        await runtime.unload(model, when_free=True)
        return load
    for _ in range(SETTLE_SAMPLES):
        await asyncio.sleep(1.5 * SAMPLE_S)
        increase = _increase(before, await _used(reader))
        counted, measured = max(residency.footprint.gpu_sizes), max(increase[card] for card in cards)
        load = replace(
            load,
            gpus=tuple(reader.cards[card].name for card in cards),
            estimated_bytes=max(estimate.gpu_sizes) if estimate and estimate.gpus else counted,
            counted_bytes=counted,
            measured_bytes=measured,
            elsewhere_bytes=max((size for card, size in enumerate(increase) if card not in cards), default=0),
            noise_bytes=int(STEP_SHARE * max(card.total_bytes for card in reader.cards)),
        )
        if measured <= counted + load.slack_bytes:
            break
    sizes = f"estimated {format_size(load.estimated_bytes)}, counted {format_size(counted)}, measured {format_size(measured)}"
    report(f"  {', '.join(load.gpus)}: {sizes}")
    if tries_sleep and isinstance(server, CommandModel):
        await SleepTrial(trial, server, reader, partial(_text, model, runtime), report).run(load)
    runtime.unpin(model)
    await runtime.unload(model, when_free=True)
    left = _increase(before, await _used(reader))
    load = replace(load, left_bytes=max(left[card] for card in cards))
    report(f"  unloaded; {format_size(load.left_bytes)} not freed")
    return load


async def _used(reader: GpuReader | None) -> list[int]:
    return [] if reader is None else [reading.used_bytes for reading in await reader.read()]


def _increase(before: Sequence[int], after: Sequence[int]) -> list[int]:
    return [max(0, now - then) for then, now in zip(before, after, strict=True)]
