"""The requests and commands of a program that was written for release 0.4.0 or 0.5.0 have the outcomes that they had there."""

import json
import os

import pytest
from engine_subjects import needs_xllamacpp
from outcome_table import VERSION, outcomes
from stored_releases import FIXTURES, old_release

pytestmark = [pytest.mark.sweep(0), pytest.mark.slow, needs_xllamacpp, pytest.mark.xdist_group("outcomes")]
# Where 0.4.0 had broken a program for 0.3.0, or gave a wrong result: a part of the step's text, and what must hold instead.
CORRECTED = {
    '"tool_choice": "required"': {"status 400", '.error.param = "tool_choice"'},
    '"function_call": "none"': {"status 200"},
    '"suffix": "\\n"': {"status 200"},
    '"keep_alive": "5min"': {"status 200"},
    '"keep_alive": "forever"': {"status 200"},
    '/api/embed {"dimensions": 1536}': {"status 200", ".embeddings[] has 64"},
    "remove e --models models.toml": {"exit 0", "downloads a b e"},
    "prune --unlisted": {"exit 0", "downloads a b"},
    "remove short": {"exit 0", "downloads a b"},
    "remove org/b-GGUF:Q8_0 --cluster": {"exit 0", "downloads a b"},
}
# Earlier releases answered these without the tools, which the model's template cannot show.
UNSEEN_TOOLS = {part: {"status 400", '.error.param = "tools"'} for part in ('"properties": {}}}}]}', '"tool_choice": {"type": "auto"}')}


def record(release, folder):
    runs = []
    source = old_release(release, folder / "source")
    for name in ("first", "second"):  # a fact counts only if it does not depend on timing
        (folder / name).mkdir()
        runs.append(outcomes(folder / name, PYTHONPATH=source))
    table = {step: sorted(facts & runs[1][step]) for step, facts in runs[0].items()}
    lines = ",\n".join(f"{json.dumps(step)}: {json.dumps(facts)}" for step, facts in table.items())
    (FIXTURES / release / "outcomes.json").write_text(f'{{"version": {VERSION}, "outcomes": {{\n{lines}\n}}}}\n')


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    if release := os.environ.get("ROOST_TEST_RECORD"):
        record(release, tmp_path_factory.mktemp("recorded"))
    return outcomes(tmp_path_factory.mktemp("outcomes"))


@pytest.mark.parametrize(("release", "corrected"), [("35c4bdde", CORRECTED), ("564f949a", {})], ids=["35c4bdde", "564f949a"])
def test_each_request_and_command_has_its_recorded_outcome(found, release, corrected):
    recorded = json.loads((FIXTURES / release / "outcomes.json").read_text())["outcomes"]
    corrected = corrected | UNSEEN_TOOLS
    lost = {}
    for step, facts in recorded.items():
        wanted = next((instead for part, instead in corrected.items() if part in step), set(facts))
        if missing := wanted - found[step]:
            lost[step] = sorted(missing)
    assert not lost, json.dumps(lost, indent=1)
    assert all(any(part in step for step in recorded) for part in corrected)
    assert '.models[].name = "hf.co/org/a-GGUF:Q8_0"' in found["GET /api/tags"]
