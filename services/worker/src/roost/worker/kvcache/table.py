"""The slots of one server and the requests in them: their sums, and the saves and erases that are under way."""

from collections.abc import Iterator

from roost.worker.conversations.matching import EMPTY, SlotContent
from roost.worker.kvcache.effects import CacheEffect, CacheRequest, Erase, Save, SavedFile, SavedFiles, Step
from roost.worker.kvcache.layout import SlotLayout
from roost.worker.kvcache.slots import AllocationStage, CacheAllocation, CacheSlot, doubted


class SlotTable:
    """The state of a `KvCacheManager`. `slots` are in LRU order, and `effects` are those of the present event."""

    def __init__(self, layout: SlotLayout, files: SavedFiles) -> None:
        self.layout = layout
        self.files = files
        self.slots = {number: CacheSlot(number) for number in range(layout.count)}
        self.allocations: dict[CacheRequest, CacheAllocation] = {}
        self.effects: list[CacheEffect] = []
        self.epoch = 0

    def free(self) -> list[CacheSlot]:
        """Return the slots that no pinned request has."""
        return [slot for slot in self.slots.values() if slot.user is None]

    def idle(self) -> list[CacheSlot]:
        """Return the free slots that no unpinned request was using when the server last listed them."""
        return [slot for slot in self.slots.values() if slot.user is None and not slot.is_busy]

    def active(self) -> Iterator[CacheAllocation]:
        """Yield the allocations that have not been told to pause."""
        return (each for each in self.allocations.values() if each.stage is not AllocationStage.PAUSING)

    def unpinned(self) -> list[CacheAllocation]:
        return [each for each in self.allocations.values() if each.slot is None]

    def active_cells(self) -> int:
        return sum(each.cells for each in self.active())

    def firm_cells(self, without: CacheAllocation | None = None) -> int:
        return sum(each.firm_cells for each in self.active() if each is not without)

    def idle_cells(self, without: int | None = None) -> int:
        return sum(slot.content.cells for slot in self.free() if slot.number != without)

    def taken_cells(self) -> int:
        """Return the cells that are taken now, or will be before another event."""
        return sum(slot.cells for slot in self.slots.values()) + sum(each.cells for each in self.unpinned())

    def kept_cells(self) -> int:
        """Return the cells that stay taken once the erases under way have ended."""
        return sum(slot.kept_cells for slot in self.slots.values()) + sum(each.cells for each in self.unpinned())

    def fits(self, cells: int) -> bool:
        """Return whether the cache holds this many cells. Slots with caches of their own cannot fill it."""
        return self.layout.is_divided or cells <= self.layout.capacity

    def is_saving(self, number: int | None = None) -> bool:
        """Return whether a slot, or any slot, has a save that has not ended."""
        return any(isinstance(step, Save) and number in (None, step.slot) for slot in self.slots.values() for step in slot.steps)

    def delays_restart(self, without: CacheRequest | None = None) -> bool:
        """Return whether a restart would have to wait for the end of a request."""
        return any(not each.is_continuable for each in self.active() if each.request is not without)

    def outdate(self, slot: CacheSlot | None) -> None:
        """Record that the server's earlier lists say nothing of a slot, or of any free slot."""
        self.epoch += 1
        for each in self.free() if slot is None else [slot]:
            each.epoch = self.epoch

    def set_content(self, slot: CacheSlot, content: SlotContent) -> None:
        """Record what a slot holds, unless the server gives it to an unpinned request."""
        for allocation in self.allocations.values():
            if allocation.may_take_slots:
                content = doubted(content, allocation.request.prompt.owner)
        slot.content = content

    def add_step(self, slot: CacheSlot, step: Step) -> None:
        slot.steps.append(step)
        if len(slot.steps) == 1:
            self.effects.append(step)

    def save(self, slot: CacheSlot, shared_tokens: int = 0) -> SavedFile | None:
        """Save a slot if losing all but `shared_tokens` of it would cost much, and return the file."""
        if slot.steps:  # it is being saved, or its content is about to change
            return None
        file = self.files.begin_save(slot.content, slot.content.unsaved_tokens - shared_tokens)
        if file is not None:
            self.add_step(slot, Save(slot.number, file))
        return file

    def evict(self, slot: CacheSlot) -> SavedFile | None:
        """Save a slot if that pays, and erase it. Return the file."""
        file = self.save(slot)
        slot.erased_cells = max(slot.erased_cells, slot.content.cells)
        slot.content = EMPTY
        self.add_step(slot, Erase(slot.number))
        return file
