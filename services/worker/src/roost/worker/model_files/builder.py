"""Download, convert and quantize model files in child processes, which can be cancelled at any time."""

import contextlib
import json
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import psutil

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.worker.checksums import hash_file
from roost.worker.engines.gguf.installed import SERVER_MISSING, has_llama_cpp
from roost.worker.engines.process.sandbox import filter_environment, sandboxed_command
from roost.worker.model_files.fetch_job import UNCONVERTIBLE, FetchAborted, FetchJob, WantedFile, download_environment
from roost.worker.model_files.store.inventory import folder_bytes

POLL_S: Final = 0.1  # interval between checks for cancellation
QUANTIZE_THREADS: Final = 2  # a small model takes 1-2 s; more threads would starve running requests


_QUANTIZE: Final = "roost.worker.model_files.quantize.quantize_child"
_FETCH: Final = "roost.worker.model_files.download.download_child"
_CONVERT: Final = "roost.worker.model_files.convert.convert_child"


@dataclass(frozen=True, slots=True)
class ModelBuilder:
    """The context for downloading, converting or quantizing a model: the child processes' environment, and the job that tracks progress."""

    environment: Mapping[str, str]
    job: FetchJob


def quantize(spec: ModelSpec, paths: tuple[Path, Path], quantization: str, builder: ModelBuilder) -> None:
    """Quantize the GGUF file `paths[0]` into `paths[1]`. Raises ModelLoadFailed, Cancelled."""
    if not has_llama_cpp():
        raise ModelLoadFailed(spec.name, f"quantizing needs llama.cpp: {SERVER_MISSING}")
    log = paths[1].with_suffix(".log")
    builder = replace(builder, environment=filter_environment(builder.environment))
    command = sandboxed_command(_QUANTIZE, str(paths[0]), str(paths[1]), quantization, str(QUANTIZE_THREADS))
    code, output = run(command, log, builder)
    if code != 0:
        raise ModelLoadFailed(spec.name, f"{paths[0]} could not be quantized to {quantization}: {'; '.join(output[-3:])[-600:]}")


def fetch(spec: ModelSpec, source: str, wanted: WantedFile, target: Path, builder: ModelBuilder) -> str:
    """Download a file to `target`. Return its verified SHA-256, or "" if the source states none.

    An interrupted download resumes from the folder `wanted.staging`. Raises ModelLoadFailed, FetchAborted, Cancelled.
    """
    [(path, sha256)] = _fetch_into(wanted, spec, source, builder)
    path.replace(target)
    shutil.rmtree(wanted.staging)
    return sha256


def convert(spec: ModelSpec, source: str, wanted: WantedFile, target: Path, builder: ModelBuilder) -> None:
    """Download a safetensors model and convert it to the GGUF file `target`. Raises ModelLoadFailed, FetchAborted, Cancelled."""
    folder = wanted.staging
    published = _fetch_into(wanted, spec, source, builder)[0][0].parent
    builder.job.report(f"{spec.name}: converting to GGUF")
    builder = replace(builder, environment=filter_environment(builder.environment))
    code, output = run(sandboxed_command(_CONVERT, str(published), str(target)), folder / "log", builder)
    if code >= 0:  # if the converter was killed, keep the download for a retry
        shutil.rmtree(folder)
    if code != 0:
        why = output[-1][:600] if output else f"exit code {code}"
        raise _unconvertible(spec, why) if code > 0 else ModelLoadFailed(spec.name, f"{spec.source} could not be converted to GGUF: {why}")


def _unconvertible(spec: ModelSpec, why: str) -> ModelLoadFailed:
    """Build the error for a Hugging Face model that cannot be converted to GGUF. It suggests a configuration for another model server."""
    entry = f'[models.{json.dumps(spec.name, ensure_ascii=False)}]\nengine = "command"\npreset = "transformers" # or "vllm", "sglang"'
    fix = f'Use a GGUF version (hf:ORG/REPO/FILE.gguf), or run it in its own server with this entry:\n\n{entry}\nsource = "{spec.source}"'
    return ModelLoadFailed(spec.name, f"{spec.source} cannot be converted to GGUF: {why}. {fix}")


def _fetch_into(wanted: WantedFile, spec: ModelSpec, source: str, builder: ModelBuilder) -> list[tuple[Path, str]]:
    """Download and verify all files of a source. Return their paths and SHA-256 ("": unknown). Raises as `fetch` does."""
    folder = wanted.staging
    folder.mkdir(exist_ok=True)
    log = folder / "log"
    progress = DownloadWatch(wanted, log, builder.job)
    builder = replace(builder, environment=download_environment(spec, builder.environment))
    code, output = run(sandboxed_command(_FETCH, source, str(folder)), log, builder, progress.poll)
    needs = [json.loads(line)["needs"] for line in output if line.startswith('{"needs"')]
    with contextlib.suppress(FetchAborted):  # the download's own error says as much
        if code != 0 and needs:
            wanted.reserve(needs[-1])
            code, output = run(sandboxed_command(_FETCH, source, str(folder)), log, builder, DownloadWatch(wanted, log, builder.job).poll)
    if code == UNCONVERTIBLE:
        shutil.rmtree(folder)
        raise _unconvertible(spec, output[-1][:600])
    if code != 0:
        raise ModelLoadFailed(spec.name, f"{source} could not be fetched: {output[-1][:600] if output else f'exit code {code}'}")
    fetched = [json.loads(line) for line in output if line.startswith('{"path"')]
    for file in fetched:
        found = hash_file(Path(file["path"]), builder.job.step_or_stop) if file["sha256"] else ""
        if found != file["sha256"]:
            shutil.rmtree(folder)  # a corrupt download cannot be resumed
            raise ModelLoadFailed(spec.name, f"the download from {source} has sha256 {found}; the source specifies {file['sha256']}")
    return [(Path(file["path"]), file["sha256"]) for file in fetched]


class DownloadWatch:
    """Tracks a download subprocess by watching its temporary folder and its JSON log lines, and records the progress in a `FetchJob`."""

    def __init__(self, wanted: WantedFile, log: Path, job: FetchJob) -> None:
        self._wanted = wanted
        self._log = log
        self._job = job
        self._read_bytes = 0
        self._size_bytes = 0
        self._done_bytes = folder_bytes(wanted.staging)

    def poll(self) -> None:
        """Record the download's current progress. Raises FetchAborted if the download turns out not to fit on the disk."""
        job, known_bytes = self._job, self._size_bytes
        with self._log.open("rb") as log:
            log.seek(self._read_bytes)
            lines = [line for line in log if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        for line in lines:
            with contextlib.suppress(ValueError, TypeError, AttributeError):
                event = json.loads(line)
                self._size_bytes = max(self._size_bytes, event.get("size", 0))  # the log lists single files and the total
                if "status" in event:  # a rate limit or a local cache: progress, but no transfer
                    job.is_representative = False
                    job.step()
                    if event["status"]:
                        job.report(f"{job.name}: {event['status']}")
        before, self._done_bytes = self._done_bytes, folder_bytes(self._wanted.staging)
        job.hub_bytes += max(0, self._done_bytes - before)
        job.set_bytes(self._wanted.key, self._done_bytes, self._size_bytes)
        if self._size_bytes > max(known_bytes, self._done_bytes):
            try:
                self._wanted.reserve(self._size_bytes - self._done_bytes)
            except FetchAborted:  # the bytes that arrived meanwhile were counted twice
                self._wanted.reserve(max(0, self._size_bytes - folder_bytes(self._wanted.staging)))


def run(command: Sequence[str], log: Path, builder: ModelBuilder, on_poll: Callable[[], None] | None = None) -> tuple[int, list[str]]:
    """Run a download or conversion command, and return its exit code and output lines.

    Raises Cancelled if `builder.job` is cancelled, or FetchAborted if the process stops making progress. Progress is recorded by the
    periodic callback `on_poll`, or by default inferred from the process's CPU use.
    """
    try:
        with (
            log.open("wb") as log_file,
            subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=log_file,
                env={**builder.environment, "GGML_NO_BACKTRACE": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"},
                start_new_session=True,
            ) as process,
        ):
            try:
                _wait(process, builder.job, on_poll or _cpu_watch(process.pid, builder.job))
            except BaseException:  # including Ctrl-C
                process.kill()
                raise
        return process.returncode, [line for line in log.read_text("utf-8", "replace").splitlines() if line]
    finally:
        log.unlink(missing_ok=True)


def _cpu_watch(pid: int, job: FetchJob) -> Callable[[], None]:
    used_s = 0.0

    def poll() -> None:
        nonlocal used_s
        with contextlib.suppress(psutil.Error):
            before, used_s = used_s, sum(psutil.Process(pid).cpu_times()[:2])
            if used_s > before:
                job.step()

    return poll


def _wait(process: subprocess.Popen[bytes], job: FetchJob, on_poll: Callable[[], None]) -> None:
    while process.poll() is None:
        job.check()
        job.cancelled.wait(POLL_S)
        on_poll()
