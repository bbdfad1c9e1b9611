"""The output file of a batch. It is also its only record of progress: an item is done once its row is there."""

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

lazy from filelock import lock_descriptor

from roost.cli.batch.lines import BatchItem
from roost.cluster.errors import InvalidField

ROW_START: Final = b'{"id": "batch_req_'


class BatchResults:
    """Appends rows to the output. `done` has whether each finished item succeeded, by its id."""

    def __init__(self, file: BinaryIO, done: dict[str, bool]) -> None:
        self._file = file
        self.done = done
        self.first_error = ""  # of this run

    def add(self, item: BatchItem, response: dict[str, Any] | None, error: dict[str, Any] | None) -> None:
        """Write an item's row in OpenAI's format, with its model and line number. Raises OSError."""
        row = {"id": item.id, "custom_id": item.custom_id, "model": item.model or None, "line": item.line}
        self._file.write(
            json.dumps(row | {"response": response, "error": error}, ensure_ascii=False).encode(errors="backslashreplace") + b"\n"
        )
        self._file.flush()
        self.done[item.id] = error is None
        if error is not None and not self.first_error:
            self.first_error = f"line {item.line}: {error.get('message')}"


@contextmanager
def open_results(path: Path, items: Sequence[BatchItem], *, retries_failed: bool) -> Iterator[BatchResults]:
    """Open the output for one run. Drop a row that a crash has cut short, and the error rows of lines that have changed.

    Raises InvalidField if another run has the file or it holds something else, and OSError.
    """
    if path.exists() and not path.is_file():
        raise InvalidField("output", f"must be a regular file, from which a later run can resume (got {path})")
    with _locked(path, "a+b") as file:
        file.seek(0)
        done, dropped = _read_rows(file, path, items, retries_failed=retries_failed)
        if not dropped:
            yield BatchResults(file, done)
            return
        file.seek(0)
        target = path.resolve()
        with _locked(target.with_name(f".{target.name}.new"), "wb") as new:
            os.fchmod(new.fileno(), target.stat().st_mode)
            new.writelines(line for number, line in enumerate(file, 1) if number not in dropped)
            new.flush()
            os.fsync(new.fileno())
            Path(new.name).replace(target)
            yield BatchResults(new, done)


@contextmanager
def _locked(path: Path, mode: str) -> Iterator[BinaryIO]:
    file: BinaryIO
    with path.open(mode) as file:  # type: ignore[assignment]  # the mode is binary
        if not lock_descriptor(file.fileno(), blocking=False):
            raise InvalidField("output", f"{path} is being written by another `roost batch`")
        yield file


def _read_rows(file: BinaryIO, path: Path, items: Sequence[BatchItem], *, retries_failed: bool) -> tuple[dict[str, bool], set[int]]:
    """Return whether each finished item succeeded, and the numbers of the lines to drop."""
    ids, requests = {item.id for item in items}, {(item.custom_id, item.model) for item in items}
    custom_ids = {item.custom_id for item in items}
    done: dict[str, bool] = {}
    dropped: set[int] = set()
    for number, line in enumerate(file, 1):
        cut = line.rstrip(b"\0")  # a power cut can leave zeros
        if not line.strip() or (not line.endswith(b"\n") and cut[: len(ROW_START)] == ROW_START[: len(cut)]):
            dropped.add(number)
            continue
        try:
            row = json.loads(line)
            row_id, is_ok, request = str(row["id"]), row["error"] is None, (row["custom_id"], row["model"])
            is_stale = row_id not in ids and request in requests
        except ValueError, LookupError, TypeError:
            raise InvalidField("output", f"line {number} of {path} is not a result of `roost batch`; choose another file") from None
        if is_ok and is_stale:
            raise InvalidField(
                "output",
                f"line {number} of {path} has the result of another {request[0]!r:.80}; delete that line, or use another file",
            )
        is_outdated = row_id not in ids and (row["model"] is None or request[0] in custom_ids)
        if not is_ok and (is_outdated or (retries_failed and row_id in ids)):
            dropped.add(number)
        elif row_id in ids:
            done[row_id] = is_ok
    return done, dropped
