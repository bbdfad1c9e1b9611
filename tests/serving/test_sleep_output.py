"""The commands that list or describe models say which of them sleep. The servers and the GPU are stand-ins."""

import json
import sys
from pathlib import Path

import pytest
from foreground import eventually
from serve_process import ROOST, flags, running
from stand_in_gpus import MB, StandInGpus

pytestmark = pytest.mark.slow
STAND_IN = Path(__file__).parents[2] / "services/worker/tests/support/stand_in_server.py"


def test_a_sleeping_model_is_shown_as_asleep_with_the_flags_that_it_was_started_with(tmp_path):
    gpus = StandInGpus(tmp_path / "gpus", [100 * MB], llama_cpp=False)
    program = tmp_path / "program"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "{STAND_IN}" 0 "$@"\n')
    program.chmod(0o755)
    entry = f'preset = "vllm"\nsource = "hf:some/model"\nsize = "55MB"\noptions.program = "{program}"\noptions.env.HF_HUB_OFFLINE = "1"\n'
    (tmp_path / "models.toml").write_text("".join(f"[models.{name}]\n{entry}" for name in "abc"))

    # A process from the fork server would not have the stand-in for NVML.
    with running(tmp_path, [*ROOST, "serve", "models.toml", *flags(tmp_path)], **gpus.environment) as served:

        def states():
            rows = [line.split() for line in served.roost("models").splitlines() if "command" in line]
            return {row[0]: row[-1] for row in rows}

        arguments = json.loads(served.complete("a").json()["choices"][0]["text"])["argv"]
        served.complete("b").raise_for_status()
        eventually(lambda: states() == {"a": "asleep", "b": "loaded", "c": "-"})

        listed = json.loads(served.roost("models", "--json"))["models"]
        assert {model["name"]: len(model["asleep_on"]) for model in listed} == {"a": 1, "b": 0, "c": 0}
        _, header, *rows = map(str.split, served.roost("top", "--once").splitlines())
        assert {row[0]: row[header.index("ASLEEP")] for row in rows} == {"a": "1", "b": "0", "c": "0"}

        shown = served.roost("models", "show", "a")
        assert ("asleep" in shown, "asleep" in served.roost("models", "show", "b")) == (True, False)
        assert [word for word in arguments if word.startswith("--") and word not in shown] == []
