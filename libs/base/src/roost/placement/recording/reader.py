"""Read a recording. A malformed line raises an error with its line number; a truncated last line only sets a note."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Final

from roost.cluster.errors import InvalidField
from roost.placement.recording import events, format1
from roost.placement.recording.header import config_of, origin_of, snapshot_of
from roost.placement.recording.line_parser import LineParser
from roost.placement.recording.state_json import Fields
from roost.placement.recording.writer import FORMAT, MARK

FORMATS: Final = (format1.FORMAT, FORMAT)


class BadRecording(InvalidField):
    """The file is not a recording, or cannot be replayed."""

    def __init__(self, problem: str) -> None:
        super().__init__("file", problem)


class RecordingReader:
    """Reads one recording file. `note` describes an abnormal end of the file, and is empty otherwise."""

    def __init__(self) -> None:
        self.note = ""
        self.line = 0  # last line read, counting from 1
        self._parser = LineParser("", FORMAT)

    def read(self, lines: Iterable[str]) -> Iterator[events.RecordingHeader | events.Event | format1.Event]:
        """Yield the header, then each event. Raises BadRecording."""
        numbered = iter(lines)
        yield self._read_header(self._next(numbered), self._next(numbered))
        for text in numbered:
            self.line += 1
            fields = self._fields(text, may_be_truncated=not text.endswith("\n"))
            if fields is None:
                return
            if fields.get("op") == "end":
                self.note = str(fields.get("why", ""))
                continue
            yield self._event(fields)

    def _next(self, lines: Iterator[str]) -> str:
        self.line += 1
        return next(lines, "")

    def _read_header(self, head: str, state: str) -> events.RecordingHeader:
        about = self._head(head)
        if not state.endswith("\n"):
            raise BadRecording("is truncated within the scheduler state on line 2, so nothing can be replayed")
        try:
            config, origin, seed = config_of(about, int(str(about[MARK]))), origin_of(about), int(str(about["seed"]))
            self._parser = LineParser(config.policy, int(str(about[MARK])))
        except (KeyError, TypeError, ValueError, InvalidField) as error:
            self.line = 1
            raise self._bad(error) from error
        fields = self._fields(state)
        if fields is None or fields.get("op") != "state":
            raise BadRecording("line 2: expected the scheduler state")
        try:
            snapshot = snapshot_of(fields)
        except (KeyError, TypeError, ValueError, IndexError, InvalidField) as error:
            raise self._bad(error) from error
        self._parser.begin(snapshot.view.entries, [each.source for each in snapshot.view.shared], snapshot.queues)
        return events.RecordingHeader(config, origin, seed, snapshot)

    def _head(self, text: str) -> Fields:
        try:
            head = json.loads(text)
        except ValueError:
            head = None
        if not isinstance(head, dict) or MARK not in head:
            raise BadRecording("is not a decision recording; create one with --record on the coordinator or a sidecar")
        if head[MARK] not in FORMATS:
            read = " and ".join(map(str, FORMATS))
            raise BadRecording(f"has format {head[MARK]}, but this Roost reads formats {read}; use the version that wrote it")
        return head

    def _fields(self, text: str, *, may_be_truncated: bool = False) -> Fields | None:
        """Parse a line as a JSON object. Return None for a truncated last line, as left by a killed process."""
        try:
            fields = json.loads(text)
        except ValueError as error:
            if may_be_truncated:
                self.note = f"line {self.line} is truncated and was skipped"
                return None
            raise self._bad(error) from error
        if not isinstance(fields, dict):
            raise BadRecording(f"line {self.line}: is not a JSON object")
        return fields

    def _event(self, fields: Fields) -> events.Event | format1.Event:
        kind = self._parser.parsers.get(str(fields.pop("op", "")))
        if kind is None:
            raise BadRecording(f"line {self.line}: has an unknown op")
        try:
            return kind(fields)
        except (KeyError, TypeError, ValueError, IndexError, InvalidField) as error:
            raise self._bad(error) from error

    def _bad(self, error: Exception) -> BadRecording:
        return BadRecording(f"line {self.line}: cannot be parsed ({type(error).__name__}: {error})")
