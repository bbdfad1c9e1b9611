import tomlkit

from roost.cli.catalogue_text import build_entry
from roost.cli.llama_swap.convert import ImportHost, convert
from roost.cluster.catalogue import Catalogue, parse_catalogue
from roost.cluster.models.request_settings import RequestSettings

CONFIG = """
macros:
  cold: 0.25
models:
  qwen:
    cmd: server --port ${PORT}
    aliases: [other]
    filters:
      stripParams: "top_p, model"
      setParams: {top_k: 5, "temperature?": "${cold}", user: "7"}
      setParamsByID:
        "${MODEL_ID}": {seed: 1}
        "${MODEL_ID}:fast": {chat_template_kwargs: {enable_thinking: false}, top_k: 6}
"""


def test_filters_become_settings_with_their_types():
    [model] = convert(CONFIG, "config.yaml", Catalogue(), ImportHost({}, lambda _: "")).models
    spec = parse_catalogue(tomlkit.dumps({"models": {"qwen": model.entry}}), "").get("qwen")

    def settings(**forced):
        return RequestSettings({"temperature": 0.25}, {"top_k": 5, "user": "7", **forced}, ("top_p",))

    assert spec.request_for("qwen") == settings(seed=1)
    assert spec.request_for("other") == settings()
    assert spec.request_for("qwen:fast") == settings(top_k=6, chat_template_kwargs={"enable_thinking": False})
    assert any("'model'" in note for note in model.notes)
    assert any("chat_template_kwargs" in note for note in model.notes)


def test_a_variant_that_is_set_on_the_command_line_keeps_its_spelling():
    assert build_entry("m.gguf", (), ["variants.Qwen-fast.forced.max_tokens=2"])["variants"] == {"Qwen-fast": {"forced": {"max_tokens": 2}}}
