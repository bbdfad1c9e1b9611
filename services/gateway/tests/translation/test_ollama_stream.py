"""What an Ollama client gets while a tool call is buffered."""

from roost.gateway.translation.ollama_response import KEEPALIVE_S, OllamaWriter
from roost.relay.sse import write_event


def test_the_pieces_of_a_tool_call_cause_a_line_only_to_keep_the_stream_alive():
    writer = OllamaWriter("m", "r", 0.0, is_chat=True)
    piece = write_event({"choices": [{"delta": {"tool_calls": [{"index": 0, "function": {"name": "read", "arguments": "{"}}]}}]})
    assert [bool(writer.feed(piece, now)) for now in (0.1, 0.2, KEEPALIVE_S)] == [False, False, True]
