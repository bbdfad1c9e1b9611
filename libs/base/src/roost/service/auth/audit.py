"""What operators did, and what was refused to others: one structured line each, in a file of its own where there is one."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from roost.service.auth.callers import Caller
from roost.service.telemetry.logs import Logger, audit_logger

MOST_TOLD: Final = 200  # characters of one value
_UNTOLD: Final = frozenset({FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_MESSAGE})  # keys, and what is long


class Audit:
    """Writes to `path`, or to `log` where it is None. Raises CannotStart if the file cannot be opened."""

    def __init__(self, path: Path | None, log: Logger) -> None:
        self._log = log if path is None else audit_logger(path)

    def tell(self, method: str, who: Caller, request: object, result: str, *, via: Caller | None = None) -> None:
        """`result` is done, failed, or refused. `via` is the gateway that made the call on the operator's behalf."""
        self._log.info(
            "operator_called",
            method=method,
            role=who.role.value,
            caller=who.name,
            **({} if via is None else {"via": str(via)}),
            peer=who.where,
            on=_subject(request),
            result=result,
        )


def _subject(request: object) -> Mapping[str, str]:
    """What was to be done with what, as the call's fields say it; never a key."""
    if not isinstance(request, Message):
        return {}
    return {field.name: str(value)[:MOST_TOLD] for field, value in request.ListFields() if field.type not in _UNTOLD}
