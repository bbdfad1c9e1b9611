import base64
import json
import random

import pytest

from roost.relay.json_fields import MEDIA_BYTES, with_short_media

FORMS = {
    "picture": lambda data: {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}},
    "responses": lambda data: {"type": "input_image", "image_url": f"data:image/png;base64,{data}"},
    "audio": lambda data: {"type": "input_audio", "input_audio": {"format": "wav", "data": data}},
    "anthropic": lambda data: {"type": "image", "source": {"data": data, "type": "base64"}},
    "llama.cpp": lambda data: {"prompt_string": "look", "multimodal_data": [data, data]},
}


def encoded(seed, size=300_000):
    return base64.b64encode(bytes(5000) + random.Random(seed).randbytes(size)).decode()  # files often start alike


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_media_shrink_to_a_stand_in_that_tells_files_apart(form, indent):
    def prompt(seed, *more):
        return with_short_media(json.dumps(["before " * 500, form(encoded(seed)), "after " * 500, *more], indent=indent).encode())

    assert len(prompt(1)) < 7000 + 2 * MEDIA_BYTES
    assert json.loads(prompt(1))[::2] == ["before " * 500, "after " * 500]
    assert json.loads(prompt(1, "next", form(encoded(3))))[:3] == json.loads(prompt(1)) != json.loads(prompt(2))


@pytest.mark.parametrize(
    "content", ["猫" * 9000, encoded(1), "data: " + "x" * 9000, list(range(9000))], ids=["cjk", "pasted", "log", "ids"]
)
def test_text_without_spaces_stays(content):
    prompt = json.dumps({"content": content}, separators=(",", ":")).encode()
    assert with_short_media(prompt) == prompt
