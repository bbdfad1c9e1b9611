"""Let a gateway make admin calls (such as load, explain or a change of a key) on behalf of an operator that it has authenticated.

The gateway calls the cluster with its own identity and names the operator in a header. The cluster honours the header only from the
role `gateway`, and only for DELEGABLE_METHODS.
"""

from collections.abc import Iterable
from typing import Final
from urllib.parse import quote, unquote

from roost.service.auth.callers import caller
from roost.service.auth.roles import Role

OPERATOR_HEADER: Final = "roost-operator"
DELEGABLE_METHODS: Final = frozenset(
    {
        *(f"/roost.v1.Coordinator/{method}" for method in ("LoadModel", "UnloadModel", "UnpinModel", "DrainWorker")),
        *(f"/roost.v1.Admin/{method}" for method in ("PutEntry", "DeleteEntry", "GetModelLogs", "ListQuantizations", "InspectSource")),
        "/roost.v1.Scheduler/ExplainDecision",
    }
)
MAX_NAME_LENGTH: Final = 200


def authenticated_operator() -> str:
    """Return the current caller's name if a token or certificate proves that the caller is an admin, else an empty string.

    Admin rights that come only from a local address or from --insecure do not count.
    """
    current = caller.get()
    return current.name if current is not None and current.role is Role.OPERATOR else ""


def delegation_metadata(operator: str) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that marks a call as made on behalf of the admin named `operator`; no metadata for an empty name."""
    return ((OPERATOR_HEADER, quote(operator[:MAX_NAME_LENGTH])),) if operator else ()


def delegating_operator(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """Return the name of the admin on whose behalf a gateway makes this call, from the call's metadata, or an empty string."""
    return next((unquote(value)[:MAX_NAME_LENGTH] for key, value in metadata if key == OPERATOR_HEADER), "")
