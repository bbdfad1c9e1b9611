"""The part of `roost doctor --gpu` that puts a loaded model to sleep, and times each kind of wake with the worker's own calls."""

import asyncio
import os
import stat
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from roost.cli.doctor.findings import broken, warning
from roost.cli.doctor.gpu_findings import GpuTrial, SleepStep, TrialLoad, TrialStep
from roost.cluster.errors import RoostError
from roost.worker.engines.command.model import CommandModel
from roost.worker.engines.command.parking.gpus import MIN_CUDA_TO_MOVE, driver_of, record_move
from roost.worker.gpu.devices import GpuReader

STEP_TIMEOUT_S: Final = 600.0  # the first sleep writes all weights, perhaps to a slow disk
MAX_CACHED_SHARE: Final = 0.1  # of the weights' file, for a wake to count as one from the disk


class _StepSkipped(Exception):
    """A step cannot be tried here. The server is awake."""


class _TextDiffers(Exception):
    """The woken server generates another text than before."""


class SleepTrial:
    """Tries each `SleepStep` on one awake server, and adds the results to `trial`. `generate` returns the server's greedy text."""

    def __init__(
        self, trial: GpuTrial, model: CommandModel, reader: GpuReader, generate: Callable[[], Awaitable[str]], report: Callable[[str], None]
    ) -> None:
        self._trial = trial
        self._model = model
        self._reader = reader
        self._generate = generate
        self._report = report
        self._text = ""
        self._gpu_bytes = 0
        self._same_type: Sequence[str] = ()  # the GPUs for which a move is being tried

    async def run(self, load: TrialLoad) -> None:
        """Try the steps in order, and expect the text of `load` after each. A failure leaves the server unusable, and ends the trial."""
        self._text, self._gpu_bytes = load.text, load.measured_bytes
        if not self._model.can_sleep:
            why = "its server has no sleep mode, `options.sleep` is false, or a sleep has failed before"
            self._add(TrialStep(SleepStep.RAM, "off", why=why))
            return
        steps = {
            SleepStep.RAM: self._from_ram,
            SleepStep.DISK: self._from_disk,
            SleepStep.PARK: self._parked,
            SleepStep.MOVE: self._moved,
        }
        has_failed = False
        for step, attempt in steps.items():
            result = TrialStep(step, "untested", why="an earlier step has failed") if has_failed else await self._try(step, attempt)
            has_failed = has_failed or result.state == "failed"
            self._add(result)
        if self._same_type:
            self._record_move(has_passed=not has_failed)

    def _add(self, result: TrialStep) -> None:
        self._trial.steps.append(result)
        self._report(f"  {result}")

    async def _try(self, step: SleepStep, attempt: Callable[[], Awaitable[tuple[float, float]]]) -> TrialStep:
        name = self._trial.model
        try:
            async with asyncio.timeout(STEP_TIMEOUT_S):
                sleep_s, wake_s = await attempt()
        except _StepSkipped as skipped:
            return TrialStep(step, "untested" if step is SleepStep.DISK and self._model.can_write_weights else "off", why=str(skipped))
        except _TextDiffers as error:
            why = str(error)
            self._trial.findings.append(broken(f"{name}, {step.value}: {why}", "give its entry `options.sleep = false`, and report this"))
        except (RoostError, TimeoutError) as error:
            why = str(error) or f"it took over {STEP_TIMEOUT_S:g} s"
            self._trial.findings.append(
                warning(f"{name}, {step.value}: {why}", "a newer driver or server may help; without it, swaps take longer")
            )
        else:
            return TrialStep(step, "on", sleep_s, wake_s)
        return TrialStep(step, "failed", why=why)

    async def _from_ram(self) -> tuple[float, float]:
        prepare_s = await _timed(self._model.prepare_sleep(to_file=self._model.can_write_weights))
        first_s = await self._sleep() + await self._wake()  # the first wake has checks that later ones do not
        self._report(f"  prepared for sleep in {prepare_s:.2f} s; the first sleep and wake took {first_s:.2f} s")
        return await self._sleep(), await self._wake()

    async def _from_disk(self) -> tuple[float, float]:
        if not (await self._model.sleep_use()).file_bytes:
            raise _StepSkipped("its server keeps its weights in RAM")
        sleep_s = await self._sleep()
        await asyncio.to_thread(_uncache_unnamed_files, self._model.pid)
        use = await self._model.sleep_use()
        wake_s = await self._wake()
        if use.cached_bytes > MAX_CACHED_SHARE * use.file_bytes:
            raise _StepSkipped("its file could not be dropped from the page cache")
        return sleep_s, wake_s

    async def _parked(self) -> tuple[float, float]:
        if not self._model.can_park:
            raise _StepSkipped(self._model.parking.why_not)
        return await self._park_and_wake(self._model.parking.device)

    async def _moved(self) -> tuple[float, float]:
        if not self._model.can_park:
            raise _StepSkipped("its server cannot be parked")
        home, cards = self._model.parking.device, self._reader.cards
        used = {card.id: sample.used_bytes for card, sample in zip(cards, await self._reader.read(), strict=True)}
        own = next(card for card in cards if card.id == home)
        same_type = [card.id for card in cards if (card.device, card.total_bytes) == (own.device, own.total_bytes) and not card.is_mig]
        if len(same_type) < 2:
            raise _StepSkipped("there is no second GPU of its type")
        if (driver := driver_of(home)) is None or driver.cuda < MIN_CUDA_TO_MOVE:
            raise _StepSkipped("that needs NVIDIA's driver 580")
        other = min((each for each in same_type if each != home), key=used.__getitem__)
        if used[other] + self._gpu_bytes > own.total_bytes:
            raise _StepSkipped("no other GPU of its type has room for it")
        self._same_type = same_type
        times = await self._park_and_wake(other)
        await self._park_and_wake(home)  # a second move starts from a GPU that the server was not started on
        return times

    async def _park_and_wake(self, device: str) -> tuple[float, float]:
        sleep_s = await self._sleep() + await _timed(self._model.park())
        return sleep_s, await _timed(self._model.unpark(device)) + await self._wake()

    async def _sleep(self) -> float:
        return await _timed(self._model.sleep(to_file=self._model.can_write_weights))

    async def _wake(self) -> float:
        wake_s = await _timed(self._model.wake())
        if (text := await self._generate()) != self._text:
            raise _TextDiffers(f"it generates {text!r} after a wake, but {self._text!r} before")
        return wake_s

    def _record_move(self, *, has_passed: bool) -> None:
        try:
            record_move(self._same_type, has_passed=has_passed)
        except OSError as error:
            self._trial.findings.append(
                warning(f"the result of the move cannot be saved: {error}", "set XDG_STATE_HOME to a writable folder")
            )


async def _timed(work: Awaitable[object]) -> float:
    began_at = time.monotonic()
    await work
    return time.monotonic() - began_at


def _uncache_unnamed_files(pid: int) -> None:
    """Drop from the page cache the files without a name that a process's descendants have open, as that of the weights is. Blocks."""
    with suppress(psutil.Error):
        for process in psutil.Process(pid).children(recursive=True):
            for link in Path(f"/proc/{process.pid}/fd").glob("*"):
                with suppress(OSError):
                    status = link.stat()
                    if stat.S_ISREG(status.st_mode) and not status.st_nlink:
                        with link.open("rb") as file:
                            os.fdatasync(file.fileno())  # only clean pages can be dropped
                            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
