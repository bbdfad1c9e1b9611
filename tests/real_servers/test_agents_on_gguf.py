"""The real Codex CLI and opencode on a GGUF file with default settings. llama.cpp is real; the model is tiny and random."""

import pytest
from coding_agents import codex, opencode
from engine_subjects import needs_xllamacpp
from example_cluster import ONE_AT_A_TIME, WORKER, example_cluster, needs
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, ONE_AT_A_TIME, needs_xllamacpp]
# The vocabulary takes a token for each character. A quarter of each message gives about as many tokens as a real tokenizer would.
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}"
    "{% for m in messages %}{{ m.role }} "
    "{% if m.content is string %}{{ m.content[:((m.content | length) / 4) | int] }}{% endif %} {% endfor %}"
    "{% if add_generation_prompt %}assistant{% endif %}"
)
A_LETTER = 400  # as the end token, so that answers end


@pytest.mark.parametrize("agent", [pytest.param(each, marks=needs(each.__name__)) for each in (codex, opencode)])
@pytest.mark.sweep(0)
def test_an_agents_first_request_is_answered(agent, tmp_path):
    file = write_tiny_gguf(tmp_path / "m.gguf", blocks=1, trained=32_768, chat_template=TEMPLATE, end_token=A_LETTER)
    (project := tmp_path / "project").mkdir()
    with example_cluster(tmp_path, "", "--models", str(file)) as roost:
        turn = agent(project, str(roost.http.base_url).rstrip("/"), "m", "Hello")
        assert (turn.code, bool(turn.answer.strip())) == (0, True), (turn.log, roost.cluster.log(WORKER))
