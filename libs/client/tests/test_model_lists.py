"""A client reuses the unchanged models of its last list, and decodes a long list without blocking the event loop."""

import asyncio

from roost.client.codec import ModelListDecoder
from roost.infra.process.slices import SLICE_ITEMS
from roost.v1 import messages_pb2, scheduler_pb2


def view(name: str, size_bytes: int = 1, *ready_on: str) -> scheduler_pb2.ModelView:
    return scheduler_pb2.ModelView(model=messages_pb2.CatalogueModel(name=name, size_bytes=size_bytes), ready_on=ready_on)


async def test_a_list_shows_every_change_since_the_last() -> None:
    decoder = ModelListDecoder()
    before = await decoder.decode([view("kept"), view("loaded"), view("removed"), view("resized")])
    after = await decoder.decode([view("added"), view("kept"), view("loaded", 1, "w1"), view("resized", 2)])
    assert [(each.model.name, each.model.size_bytes, each.ready_on) for each in after] == [
        ("added", 1, ()),
        ("kept", 1, ()),
        ("loaded", 1, ("w1",)),
        ("resized", 2, ()),
    ]
    assert after[1] is before[0]


async def test_a_short_list_overtakes_a_long_one() -> None:
    decoder, names = ModelListDecoder(), [f"m{at}" for at in range(3 * SLICE_ITEMS + 1)]
    long = asyncio.create_task(decoder.decode(map(view, names)))
    short = await asyncio.create_task(decoder.decode([view("a")]))
    assert (len(short), long.done()) == (1, False)
    assert [each.model.name for each in await long] == names
