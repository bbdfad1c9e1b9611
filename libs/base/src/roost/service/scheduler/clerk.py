"""What comes between a caller's question and the decider: whether this process decides, and what its caller may have. No wire types."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from roost.cluster.errors import InvalidField
from roost.placement.decision import Decision
from roost.placement.request import PlacementRequest
from roost.placement.waiting_line import Ticket
from roost.service.scheduler.shell import DeciderShell

Check = Callable[[], object]
"""Raises where somebody else decides."""
Admit = Callable[[PlacementRequest], PlacementRequest]
"""Makes of a request what its caller may have, or raises."""


class Clerk:
    """Has no state. Without `check` nobody else ever decides; without `admit` nobody is heeded who says for whom a request is."""

    def __init__(self, shell: DeciderShell, check: Check | None, admit: Admit | None) -> None:
        self._shell = shell
        self._check = check
        self._admit = admit

    def ask(self, request: PlacementRequest) -> Decision | Ticket:
        """As `DeciderShell.ask`. Raises what `check` and `admit` raise, too."""
        return self._shell.ask(self._admitted(request))

    def preview(self, request: PlacementRequest) -> Decision:
        """Where the request would run if it came now; nothing is reserved or counted. Raises as `ask`, and InvalidField if it may wait."""
        if request.may_queue:
            raise InvalidField("allow_queueing", "has no meaning with dry_run, which is answered at once; leave one of them out")
        return self._shell.preview(self._admitted(request))

    def _admitted(self, request: PlacementRequest) -> PlacementRequest:
        if self._check is not None:
            self._check()
        if self._admit is not None:
            return self._admit(request)
        return request if request.tenant is None else replace(request, tenant=None, asked_priority=0)
