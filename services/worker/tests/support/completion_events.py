"""Parse one event of a completion stream."""

from roost.worker.engines.openai.chunks import Chunk, ChunkParser


def read_event(data):
    parser = ChunkParser()
    parser.feed(f"data: {data}\n\n".encode())
    assert parser.broken is None
    return [Chunk(is_done=True)] if data == "[DONE]" else parser.take()
