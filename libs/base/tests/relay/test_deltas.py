"""A joined stream is the response that would have come whole."""

from roost.relay.deltas import JoinedResponse


def test_text_reasoning_calls_and_logprobs_are_joined_for_each_choice():
    def call(index, **function):
        return {"tool_calls": [{"index": index, "id": f"call-{index}", "type": "function", "function": function}]}

    deltas = [{"role": "assistant", "content": None}, {"reasoning_content": "Hm"}, {"reasoning_content": "m."}]
    deltas += [call(0, name="ls", arguments="{"), call(1, name="cat", arguments="{}"), call(0, arguments="}")]
    response = JoinedResponse(is_chat=True)
    for delta in deltas:
        response.add({"id": "c", "choices": [{"index": 1, "delta": delta, "finish_reason": None}]})
    for text in "ab":
        response.add({"choices": [{"index": 0, "delta": {"content": text}, "logprobs": {"content": [{"token": text}]}}]})
    response.add({"choices": [{"index": 1, "delta": {}, "finish_reason": "tool_calls"}]})
    response.add({"choices": [], "usage": {"total_tokens": 9}})
    whole = response.whole()
    first, second = whole.pop("choices")
    assert whole == {"id": "c", "object": "chat.completion", "usage": {"total_tokens": 9}}
    assert (first["message"]["content"], first["logprobs"]["content"]) == ("ab", [{"token": "a"}, {"token": "b"}])
    calls = [
        {"id": f"call-{at}", "type": "function", "function": {"name": name, "arguments": "{}"}} for at, name in enumerate(("ls", "cat"))
    ]
    assert second["message"] == {"role": "assistant", "content": "", "reasoning_content": "Hmm.", "tool_calls": calls}
    assert second["finish_reason"] == "tool_calls"
