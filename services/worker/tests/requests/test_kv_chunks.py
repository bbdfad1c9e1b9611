"""Chunked encoding of a KV cache."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.v1.worker_pb2 import ExportStateResponse as Part
from roost.v1.worker_pb2 import GenerationState
from roost.worker.byte_chunks import CHUNK_BYTES
from roost.worker.engines.interface import KvCache
from roost.worker.requests.kv_chunks import BadKvCache, IncomingKvCache, split_kv_cache


def received(parts: list[Part]) -> KvCache | None:
    incoming = IncomingKvCache(parts[0])
    state = None
    for part in parts[1:]:
        assert state is None
        state = incoming.add(part)
    return state


@given(st.lists(st.tuples(st.binary(min_size=1, max_size=100), st.integers(min_value=1, max_value=60_000)), min_size=1, max_size=3))
def test_a_kv_cache_arrives_unchanged(pieces: list[tuple[bytes, int]]) -> None:
    state = KvCache("engine=x", tuple(seed * times for seed, times in pieces))
    parts = list(split_kv_cache(state, 3.0))
    assert all(len(part.piece) <= CHUNK_BYTES for part in parts)
    arrived = received(parts)
    assert arrived is not None
    assert (arrived.fingerprint, b"".join(arrived.pieces)) == (state.fingerprint, b"".join(state.pieces))


def test_unannounced_or_corrupted_data_is_rejected() -> None:
    parts = list(split_kv_cache(KvCache("engine=x", (b"x" * (CHUNK_BYTES + 5),)), 3.0))
    changed = [parts[0], Part(piece=b"y" * CHUNK_BYTES), *parts[2:]]
    short, long = [parts[0], parts[1], parts[3]], [*parts[:3], parts[2]]
    out_of_order, empty = [parts[0], parts[0]], [parts[0], Part(piece=b"")]
    nothing, huge = [parts[3]], [Part(state=GenerationState(size_bytes=2**40))]
    for junk in (changed, short, long, out_of_order, empty, nothing, huge, [Part()]):
        with pytest.raises(BadKvCache):
            received(junk)
