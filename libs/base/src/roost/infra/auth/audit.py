"""Write an audit log with one structured line per call that needs the operator (admin) role, including denied calls."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from roost.cluster.redaction import without_secrets
from roost.infra.auth.callers import Caller
from roost.infra.telemetry.logs import Logger, audit_logger

MAX_VALUE_CHARS: Final = 200  # per logged value
_OMITTED_TYPES: Final = frozenset({FieldDescriptor.TYPE_BYTES, FieldDescriptor.TYPE_MESSAGE})  # secret keys and large values


class Audit:
    """Writes audit lines to `path`, or to `log` if it is None. Raises CannotStart if the file cannot be opened."""

    def __init__(self, path: Path | None, log: Logger) -> None:
        self._log = log if path is None else audit_logger(path)

    def record(self, method: str, caller: Caller, request: object, result: str, *, via: Caller | None = None) -> None:
        """Log a call. `result` is "done", "failed" or "refused". `via` is the gateway that made the call on an admin's behalf."""
        self._log.info(
            "operator_called",
            method=method,
            role=caller.role.value,
            caller=caller.name,
            **({} if via is None else {"via": str(via)}),
            peer=caller.address,
            on=_request_fields(request),
            result=result,
        )


def _request_fields(request: object) -> Mapping[str, str]:
    """Return the request's fields for the audit line, without bytes fields (keys), nested messages and the secrets in their text."""
    if not isinstance(request, Message):
        return {}
    shown = {field.name: str(value) for field, value in request.ListFields() if field.type not in _OMITTED_TYPES}
    return {name: without_secrets(value)[:MAX_VALUE_CHARS] for name, value in shown.items()}
