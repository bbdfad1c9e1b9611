"""Requests on which llama.cpp's server differs from OpenAI's API, through a gateway to the default GGUF engine."""

import json

import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import example_cluster, ok
from installed_servers import children_running
from scripted_gguf import QWEN_TEMPLATE, unique_words, write_reciter
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, needs_xllamacpp]
CHAT = "/v1/chat/completions"
QUESTION = {"role": "user", "content": "What is the capital of France?"}
EIGHT_CHOICES = {"model": "fast", "n": 8, "max_tokens": 4, "messages": [QUESTION]}
TRAILING = {"model": "fast", "max_tokens": 4, "temperature": 0, "messages": [QUESTION, {"role": "assistant", "content": "Paris."}]}
RECITED = unique_words(4)
STREAMED_OR_NOT = pytest.mark.parametrize("stream", [False, True])


@pytest.fixture(scope="module")
def roost(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    source = f'source = "{write_tiny_gguf(folder / "tiny.gguf")}"'
    reciter = f'[models.reciter]\nsource = "{write_reciter(folder / "reciter.gguf", QWEN_TEMPLATE, RECITED)}"\n'
    with example_cluster(folder, f"{reciter}[models.fast]\n{source}\n[models.narrow]\n{source}\nlimits.parallel = 1\n") as roost:
        yield roost


def choices(roost, body, path=CHAT, **fields):
    """Return the choices of a response, or of all its chunks."""
    response = roost.http.post(path, json=body | fields)
    assert response.status_code == 200, response.text
    events = [line[6:] for line in response.text.splitlines() if line.startswith("data: {")] if fields.get("stream") else [response.text]
    return [choice for event in events for choice in json.loads(event)["choices"]]


def text_of(found):
    return "".join((choice.get("message") or choice["delta"]).get("content") or "" for choice in found)


@STREAMED_OR_NOT
@pytest.mark.parametrize(("model", "n"), [("fast", 8), ("fast", 3), ("narrow", 2)])
def test_a_request_gets_its_choices_whatever_the_slots(roost, model, n, stream):
    for path, body in ((CHAT, EIGHT_CHOICES), ("/v1/completions", {"prompt": "hello", "max_tokens": 4})):
        found = choices(roost, body, path, model=model, n=n, stream=stream)
        assert sorted(choice["index"] for choice in found if choice["finish_reason"]) == list(range(n))


def test_many_choices_do_not_end_the_forwarding_of_other_requests(roost):
    choices(roost, EIGHT_CHOICES)
    roost.http.post(CHAT, json=TRAILING | {"n_cmpl": 8})
    assert text_of(choices(roost, EIGHT_CHOICES, n=1, grammar='root ::= "a"')) == "a"


@pytest.mark.parametrize(
    "content", ["Paris.", "Paris. ", " Paris.\n", 'é "x"', [{"type": "text", "text": "Paris"}, {"type": "text", "text": "Paris."}]]
)
def test_a_trailing_assistant_message_is_not_repeated(roost, content):
    body = TRAILING | {"messages": [QUESTION, {"role": "assistant", "content": content}]}
    streamed = text_of(choices(roost, body, stream=True))
    assert streamed
    assert "Paris" not in streamed
    assert text_of(choices(roost, body)) == streamed
    assert [text_of([choice]) for choice in choices(roost, body, n=2)] == [streamed] * 2


def test_anthropics_prefill_is_not_repeated(roost):
    message = roost.http.post("/v1/messages", json=TRAILING)
    ok(message)
    assert message.json()["content"][0]["text"] == text_of(choices(roost, TRAILING, stream=True))
    assert "Paris" not in roost.http.post("/v1/messages", json=TRAILING | {"stream": True}).text


@STREAMED_OR_NOT
def test_every_choice_has_logprobs_which_are_null_unless_requested(roost, stream):
    for path, body in ((CHAT, EIGHT_CHOICES | {"n": 2}), (CHAT, TRAILING), ("/v1/completions", {"model": "fast", "prompt": "a"})):
        assert {choice["logprobs"] for choice in choices(roost, body, path, stream=stream, max_tokens=4)} == {None}
    requested = [choice["logprobs"] for choice in choices(roost, TRAILING, stream=stream, logprobs=True, top_logprobs=1)]
    assert sum(len(each["content"]) for each in requested if each) == 4


def texts_by_index(found):
    return ["".join(choice["text"] for choice in found if choice["index"] == index) for index in sorted({one["index"] for one in found})]


@STREAMED_OR_NOT
@pytest.mark.parametrize(
    ("prompt", "n", "echoed"),
    [
        ("the cat", 1, ["the cat"]),
        (["a", 'é "b"'], 2, ["a", "a", 'é "b"', 'é "b"']),
        ([264, 265], 1, [" ba be"]),
        ([[264], "x"], 1, [" ba", "x"]),
        ("x", 5, ["x"] * 5),  # more choices than slots
    ],
)
def test_echo_puts_each_prompt_before_its_completions(roost, prompt, n, echoed, stream):
    body = {"model": "fast", "prompt": prompt, "n": n, "max_tokens": 3, "temperature": 0, "stream": stream}
    plain, with_echo = (texts_by_index(choices(roost, body, "/v1/completions", stream=stream, echo=echo)) for echo in (False, True))
    assert with_echo == [start + rest for start, rest in zip(echoed, plain, strict=True)]


@pytest.mark.parametrize(("fields", "param"), [({"logprobs": 0}, "echo"), ({"logprobs": 2}, "echo"), ({"prompt": [10**8]}, "prompt")])
def test_an_echo_that_llama_cpp_cannot_give_is_refused_by_name(roost, fields, param):
    response = roost.http.post("/v1/completions", json={"model": "fast", "prompt": "a", "max_tokens": 1, "echo": True} | fields)
    assert (response.status_code, response.json()["error"]["param"]) == (400, param)


@STREAMED_OR_NOT
@pytest.mark.parametrize("alternatives", [0, 3])
def test_a_completions_logprobs_have_openais_format_with_any_other_field(roost, alternatives, stream):
    body = {"model": "fast", "prompt": [300, 301], "max_tokens": 4, "temperature": 0, "min_p": 0.1, "logit_bias": {"5": -100}}
    found = choices(roost, body, "/v1/completions", stream=stream, logprobs=alternatives)
    parts = [choice["logprobs"] for choice in found if choice["logprobs"]]
    tokens, logprobs, tops, offsets = (
        [each for part in parts for each in part[name]] for name in ("tokens", "token_logprobs", "top_logprobs", "text_offset")
    )
    assert ["".join(tokens)] == texts_by_index(found)
    assert [len(top) for top in tops] == [max(1, alternatives)] * 4
    assert [top[token] for top, token in zip(tops, tokens, strict=True)] == logprobs
    assert offsets == [len("".join(tokens[:at])) for at in range(4)]


@STREAMED_OR_NOT
@pytest.mark.parametrize(
    ("fields", "prompt_tokens", "output_tokens"),
    [({}, 3, 5), ({"response_fields": ["content"]}, 3, 5), ({"prompt": [[300, 301], [302, 303, 304]]}, 5, 10), ({"n_cmpl": 2}, 3, 10)],
)
def test_llama_cpps_own_completion_route_is_counted(roost, fields, prompt_tokens, output_tokens, stream):
    body = {"model": "fast", "prompt": [300, 301, 302], "n_predict": 5, "temperature": 0, "stream": stream} | fields
    response = roost.http.post("/completion", json=body)
    assert response.status_code == 200
    assert ".gguf" not in response.text
    assert ("timings" in response.text) == ("response_fields" not in fields)
    record = roost.record(response.headers["x-request-id"])
    assert (record.prompt_tokens, record.output_tokens, record.is_estimate) == (prompt_tokens, output_tokens, False)


def reported_usage(response):
    events = [line[6:] for line in response.text.splitlines() if line.startswith("data: {")] or [response.text]
    usage = [usage for event in events if (usage := json.loads(event).get("usage"))][-1]
    return usage["prompt_tokens"], usage["completion_tokens"]


@STREAMED_OR_NOT
@pytest.mark.parametrize(
    ("fields", "prompt_tokens", "output_tokens"),
    [
        ({"prompt": [[300, 301]] * 10}, 20, 50),
        ({"n": 3}, 3, 15),
        ({"n_cmpl": 2, "prompt": [[300], [301, 302, 303]], "echo": True}, 4, 20),
        ({"n": 2, "logprobs": 1, "timings_per_token": True, "return_progress": True}, 3, 10),
    ],
)
def test_every_choice_of_a_completion_counts_and_each_prompt_once(roost, fields, prompt_tokens, output_tokens, stream):
    body = {"model": "fast", "prompt": [300, 301, 302], "max_tokens": 5, "ignore_eos": True, "temperature": 0, "stream": stream}
    response = roost.http.post("/v1/completions", json=body | fields)
    record = roost.record(response.headers["x-request-id"])
    assert (record.prompt_tokens, record.output_tokens, record.is_estimate) == (prompt_tokens, output_tokens, False)
    assert reported_usage(response) == (prompt_tokens, output_tokens)


@pytest.mark.parametrize(
    "fields", [{}, {"logprobs": True}, {"stream": True}, {"stream": True, "stream_options": {"include_usage": True}}], ids=str
)
def test_every_choice_of_a_chat_counts(roost, fields):
    body = EIGHT_CHOICES | {"temperature": 0, "ignore_eos": True}
    prompt_tokens, output_tokens = reported_usage(roost.http.post(CHAT, json=body | {"n": 1}))
    record = roost.record(roost.http.post(CHAT, json=body | fields | {"n": 3}).headers["x-request-id"])
    assert (record.prompt_tokens, record.output_tokens, record.is_estimate) == (prompt_tokens, 3 * output_tokens, "logprobs" in fields)


def test_a_prompt_counts_once_when_its_choices_exceed_the_slots(roost):
    body = {"model": "fast", "prompt": "hello", "max_tokens": 2, "temperature": 0}
    one, eight = (roost.record(roost.http.post("/v1/completions", json=body | {"n": n}).headers["x-request-id"]) for n in (1, 8))
    assert (eight.prompt_tokens, eight.output_tokens) == (one.prompt_tokens, 8 * one.output_tokens)


def test_a_batch_keeps_last_tokens_that_could_begin_a_stop_string(roost):
    body = {"model": "fast", "prompt": [300, 301], "max_tokens": 5, "ignore_eos": True, "temperature": 0}
    text = ok(roost.http.post("/v1/completions", json=body))["choices"][0]["text"]
    response = roost.http.post("/v1/completions", json=body | {"prompt": [[300], [300, 301], [302] * 50], "stop": [f"{text[-1]}<end>"]})
    assert ok(response)["choices"][1]["text"] == text
    record = roost.record(response.headers["x-request-id"])
    assert (record.prompt_tokens, record.output_tokens, record.is_estimate) == (53, 15, True)


@pytest.mark.parametrize("several", [{}, {"n": 2}, {"prompt": ["hello", "hello"]}])
def test_each_streamed_choice_keeps_last_text_that_could_begin_a_stop_string(roost, several):
    body = {"model": "fast", "prompt": "hello", "max_tokens": 5, "temperature": 0, "grammar": "root ::= [a-z]{99}"}
    [whole] = choices(roost, body, "/v1/completions")
    found = choices(roost, body | several, "/v1/completions", stop=[whole["text"][-1] + "<end>"], stream=True)
    for index in range(2 if several else 1):
        assert "".join(choice["text"] for choice in found if choice["index"] == index) == whole["text"]


def test_each_of_several_choices_has_the_form_of_a_single_one(roost):
    for path, body in ((CHAT, EIGHT_CHOICES), ("/v1/completions", {"model": "fast", "prompt": "a", "max_tokens": 4})):
        one, two = (ok(roost.http.post(path, json=body | {"n": n, "temperature": 0})) for n in (1, 2))
        assert two["choices"] == [one["choices"][0] | {"index": index} for index in (0, 1)]
        assert (two.keys(), two["object"], two["model"]) == (one.keys(), one["object"], "fast")


def test_an_infill_that_the_model_cannot_do_gets_llama_cpps_reason_and_restarts_nothing(roost):
    ok(roost.chat("narrow"))
    before = children_running(roost.worker_pid, "llama_server")
    response = roost.http.post("/infill", json={"model": "narrow", "input_prefix": "a", "input_suffix": "b"})
    assert response.status_code == 501
    assert "token" in response.json()["error"]["message"]
    assert set(before) <= set(children_running(roost.worker_pid, "llama_server"))


def test_a_completion_may_turn_logprobs_off_as_a_chat_does(roost):
    body = {"model": "fast", "prompt": "a", "max_tokens": 2, "logprobs": False}
    assert [choice["logprobs"] for choice in choices(roost, body, "/v1/completions")] == [None]


def events_of(roost, path, body):
    response = roost.http.post(path, json=body | {"temperature": 0, "stream": True})
    assert response.status_code == 200, response.text
    assert "__verbose" not in response.text
    return [json.loads(line[6:]) for line in response.text.splitlines() if line.startswith("data: {")]


def test_a_messages_stream_keeps_text_that_could_begin_a_stop_sequence_and_names_the_one_that_matched(roost):
    def message(*stop_sequences):
        body = {"model": "reciter", "messages": [QUESTION], "max_tokens": 3, "stop_sequences": stop_sequences}
        deltas = [each.get("delta", {}) for each in events_of(roost, "/v1/messages", body)]
        ending = next(each for each in deltas if each.get("stop_reason"))
        return "".join(each.get("text", "") for each in deltas), ending["stop_reason"], ending["stop_sequence"]

    text, *ending = message()
    assert ending == ["max_tokens", None]
    assert message(RECITED[2] + "!") == (text, *ending)
    assert message("no such text", RECITED[1]) == (text[: text.index(RECITED[1])], "stop_sequence", RECITED[1])


@pytest.mark.parametrize("fields", [{"n_cmpl": 2}, {"prompt": ["hello", "world"]}, {"prompt": ["hello", 300], "n_cmpl": 2}], ids=str)
def test_each_choice_of_a_native_stream_keeps_text_that_could_begin_a_stop_string(roost, fields):
    def texts(**more):
        body = {"model": "fast", "prompt": "hello", "n_predict": 6, "logit_bias": [[300, 100]]}  # so that batching cannot change the text
        events = events_of(roost, "/completion", body | fields | more)
        assert sorted(each["index"] for each in events if each["stop"]) == [0, 1]
        return ["".join(each["content"] for each in events if each["index"] == index) for index in (0, 1)]

    expected = texts()
    assert texts(stop=[text[-4:] + "!!" for text in expected]) == expected
