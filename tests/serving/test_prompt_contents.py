"""A suffix, a WebP picture and tools reach a GGUF model, or its client learns why they cannot."""

import base64
import io

import pytest
from engine_subjects import needs_xllamacpp
from every_api import by_grpc, typed_message
from example_cluster import example_cluster, needs, ok
from installed_servers import SEARCH_PATH
from PIL import Image
from scripted_gguf import QWEN_TEMPLATE, write_scripted_gguf
from tiny_encoders import write_tiny_projector
from tiny_gguf import CHAT_TEMPLATE, write_tiny_gguf

from roost.client import Client

pytestmark = [pytest.mark.slow, needs_xllamacpp]
CHAT, WARNING = "/v1/chat/completions", "x-roost-warning"
HELLO = [{"role": "user", "content": "hello"}]
FUNCTION = {"name": "read", "parameters": {"type": "object"}}
TOOLS = [{"type": "function", "function": FUNCTION}]
CODER = {"<|fim_prefix|>": [], "<|fim_suffix|>": [], "<|fim_middle|>": ["RETURN", "_SUM"], "BEFORE": ["_ONWARD"], "AFTER": []}
HOSTED = {"/v1/responses": {"type": "web_search"}, "/v1/messages": {"type": "web_search_20250305", "name": "web_search"}}
LISTS_TOOLS = "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}"  # but has no format for a call
OFFERS = {
    CHAT: ({"messages": HELLO, "max_tokens": 2, "tools": TOOLS}, "required"),
    "/v1/responses": ({"input": "hello", "max_output_tokens": 2, "tools": [{"type": "function", **FUNCTION}]}, "required"),
    "/v1/messages": (
        {"messages": HELLO, "max_tokens": 2, "tools": [{"name": "read", "input_schema": {"type": "object"}}]},
        {"type": "any"},
    ),
    "/api/chat": ({"messages": HELLO, "options": {"num_predict": 2}, "tools": TOOLS}, None),
}


@pytest.fixture(scope="module", params=["", pytest.param('preset = "llama.cpp"', marks=needs("llama-server"))], ids=["built-in", "preset"])
def roost(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    plain, projector = write_tiny_gguf(folder / "plain.gguf"), write_tiny_projector(folder / "projector.gguf")
    files = {"plain": plain, "coder": write_scripted_gguf(folder / "coder.gguf", QWEN_TEMPLATE, CODER)}
    for name, start in (("mentions", "{% if tools %}{% endif %}"), ("lists", LISTS_TOOLS)):
        files[name] = write_tiny_gguf(folder / f"{name}.gguf", chat_template=start + CHAT_TEMPLATE)
    files["vision"] = plain
    catalogue = "".join(f'[models.{name}]\n{request.param}\nsource = "path:{path}"\n' for name, path in files.items())
    catalogue += f'args = ["--mmproj", "{projector}"]\n' if request.param else f'options.mmproj = "{projector}"\n'
    catalogue += '[models.plain.variants.drops]\nremoved = ["tools", "tool_choice"]\n'
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", SEARCH_PATH)
        with example_cluster(folder, f'{catalogue}[groups.any]\nmodels = ["plain", "mentions", "coder"]\n') as cluster:
            yield cluster


def post(roost, path, model, **fields):
    return roost.http.post(path, json={"model": model, **fields})


def test_a_suffix_has_the_model_fill_in_the_middle(roost):
    def complete(prompt="BEFORE", **fields):
        return post(roost, "/v1/completions", "coder", prompt=prompt, temperature=0, **fields)

    plain, filled = ok(complete()), ok(complete(suffix="AFTER"))
    assert [each["choices"][0]["text"] for each in (plain, filled)] == ["_ONWARD", "RETURN_SUM"]
    assert filled["usage"]["prompt_tokens"] == plain["usage"]["prompt_tokens"] + 4
    assert "_SUM" in complete(suffix="AFTER", stream=True).text
    assert [each["text"] for each in ok(complete(["BEFORE", "BEFORE"], suffix="AFTER"))["choices"]] == ["RETURN_SUM"] * 2
    assert ok(complete("<|fim_prefix|>BEFORE<|fim_suffix|>AFTER<|fim_middle|>", suffix="\n"))["usage"]["prompt_tokens"] == 6
    assert [complete(**fields).status_code for fields in ({"prompt": [1, 2], "suffix": "AFTER"}, {"suffix": 7})] == [400, 400]
    assert ok(post(roost, "/api/generate", "coder", prompt="BEFORE", suffix="AFTER", stream=False))["response"] == "RETURN_SUM"


def test_a_model_that_cannot_fill_in_takes_only_a_blank_suffix(roost):
    responses = [post(roost, "/v1/completions", "plain", prompt="ba", max_tokens=2, suffix=suffix) for suffix in ("\n", "be")]
    assert [each.status_code for each in responses] == [200, 400]
    assert responses[1].json()["error"]["param"] == "suffix"


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_group_gives_a_suffix_to_the_model_that_can_fill_in(roost, is_stream):
    ok(post(roost, "/v1/completions", "plain", prompt="ba", max_tokens=1))  # so that the group tries it first
    for path in ("/v1/completions", "/api/generate"):
        assert "_SUM" in post(roost, path, "any", prompt="BEFORE", suffix="AFTER", stream=is_stream).text


def picture(colour, kind, side=32):
    file = io.BytesIO()
    Image.new("RGB", (side, side), colour).save(file, kind, lossless=True)
    return base64.b64encode(file.getvalue()).decode()


def chat_about(data, kind="webp"):
    return [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": f"data:image/{kind};base64,{data}"}}]}]


def test_a_webp_picture_is_seen_like_its_png_in_every_api(roost):
    def answer(messages):
        return ok(post(roost, CHAT, "vision", messages=messages, **greedy))["choices"][0]["message"]["content"]

    greedy, red = {"temperature": 0, "max_tokens": 6}, picture("red", "WEBP")
    seen = answer(chat_about(picture("red", "PNG"), "png"))
    assert answer(chat_about(red)) == answer(chat_about(red, "jpeg")) == seen != answer(chat_about(picture("blue", "WEBP")))
    content = [{"type": "image", "source": {"type": "base64", "media_type": "image/webp", "data": red}}]
    assert (
        ok(post(roost, "/v1/messages", "vision", messages=[{"role": "user", "content": content}], **greedy))["content"][0]["text"] == seen
    )
    ollama = {"messages": [{"role": "user", "images": [red]}], "stream": False, "options": {"temperature": 0, "num_predict": 6}}
    assert ok(post(roost, "/api/chat", "vision", **ollama))["message"]["content"] == seen
    assert by_grpc(roost, "vision", chat_about(red), "typed", is_stream=True, **greedy).text == seen

    counted = ok(post(roost, "/v1/messages/count_tokens", "vision", messages=[{"role": "user", "content": content}]))
    with Client(roost.grpc_address) as client:
        assert client.count_tokens("vision", list(map(typed_message, chat_about(red)))) == counted["input_tokens"]

    huge = post(roost, CHAT, "vision", messages=chat_about(picture("red", "WEBP", 4100)), **greedy)
    assert (huge.status_code, "pixels" in huge.text) == (400, True)
    damaged = post(roost, CHAT, "vision", messages=chat_about(red[:32]), **greedy)
    assert (damaged.status_code, "WebP" in damaged.text) == (400, True)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", OFFERS)
def test_tools_that_the_template_cannot_show_or_enforce_are_rejected(roost, path, stream):
    fields, required = OFFERS[path]
    responses = [post(roost, path, model, stream=stream, **fields) for model in ("plain", "mentions", "coder", "lists", "drops")]
    assert [(each.status_code, "request.removed" in each.text) for each in responses] == [(400, True)] * 2 + [(200, False)] * 3
    for model in ("plain", "lists") if required is not None else ():
        refused = post(roost, path, model, stream=stream, tool_choice=required, **fields)
        assert (refused.status_code, "tool_choice" in refused.text) == (400, True), refused.text


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", HOSTED)
def test_hosted_tools_are_rejected_alone_and_skipped_with_a_warning_beside_functions(roost, path, stream):
    fields = OFFERS[path][0]
    alone = post(roost, path, "coder", stream=stream, **fields | {"tools": [HOSTED[path]]})
    assert (alone.status_code, "web_search" in alone.text) == (400, True)
    responses = [post(roost, path, "coder", stream=stream, **fields | {"tools": fields["tools"] + more}) for more in ([HOSTED[path]], [])]
    assert [(each.status_code, WARNING in each.headers) for each in responses] == [(200, True), (200, False)]


def test_grpc_gets_the_same_errors(roost):
    offered = {"tools": TOOLS, "max_tokens": 2}
    assert not by_grpc(roost, "plain", HELLO, "e", is_stream=False, tool_choice="none", **offered).error
    assert by_grpc(roost, "plain", HELLO, "c", is_stream=True, **offered).error == "INVALID_FIELD"
    required = {"tools": TOOLS, "tool_choice": "required", "max_tokens": 2}
    assert by_grpc(roost, "plain", HELLO, "a", is_stream=False, **required).error == "INVALID_FIELD"


def test_only_a_template_with_tools_advertises_them_and_gets_a_groups_tools(roost):
    shown = [ok(post(roost, "/api/show", model)) for model in ("plain", "coder")]
    assert ["tools" in each["capabilities"] for each in shown] == [False, True]
    assert shown[0]["model_info"]["general.architecture"] == "llama"
    assert shown[0]["model_info"]["llama.context_length"] == shown[0]["model_info"]["roost.context_length"]
    ok(post(roost, CHAT, "mentions", messages=HELLO, max_tokens=1))  # only its server knows that it has none
    assert ok(post(roost, CHAT, "any", **OFFERS[CHAT][0]))["model"] == "coder"


def test_a_tool_with_an_invalid_schema_is_the_clients_error(tmp_path):
    xml_calls = "{# <tool_call> <function= <parameter= #}{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}"
    model = write_tiny_gguf(tmp_path / "m.gguf", chat_template=xml_calls + CHAT_TEMPLATE)
    function = {"name": "read", "parameters": {"type": "object", "properties": {"a": {"type": "banana"}}}}
    with example_cluster(tmp_path, f'[models.m]\nsource = "path:{model}"') as cluster:
        response = post(cluster, CHAT, "m", messages=HELLO, tools=[{"type": "function", "function": function}])
    assert (response.status_code, "banana" in response.text) == (400, True), response.text
