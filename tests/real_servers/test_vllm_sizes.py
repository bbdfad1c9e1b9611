"""Entries without a `size`, and the arguments that Roost chooses, with a real vLLM on the CPU. The tests share one worker."""

import json
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from example_cluster import ONE_AT_A_TIME, WORKER, example_cluster, ok
from huggingface_hub import snapshot_download
from installed_servers import SEARCH_PATH, descendants, is_alive, missing

from roost.cluster.model_spec import GpuSetup, ModelSpec
from roost.worker.engines.command.command_line import PLACEHOLDERS, template_of
from roost.worker.engines.command.families.parsers import FAMILIES, reasoning_args

pytestmark = [
    pytest.mark.slow,
    ONE_AT_A_TIME,
    pytest.mark.skipif(bool(missing("vllm")), reason="not installed: vllm; put a CPU build of it on PATH"),
]
SMOL, GPT2 = "hf:HuggingFaceTB/SmolLM2-135M-Instruct", "hf:distilbert/distilgpt2"
ARGS = json.dumps(["--dtype", "float32", "--enforce-eager"])
PARSE = """
import json, sys
from vllm.entrypoints.launchers.cli_args import make_arg_parser, validate_parsed_serve_args
from vllm.reasoning import ReasoningParserManager
from vllm.tool_parsers import ToolParserManager
from vllm.utils.argparse_utils import FlexibleArgumentParser

parser = make_arg_parser(FlexibleArgumentParser())
for words in json.load(sys.stdin):
    args = parser.parse_args(words)
    validate_parsed_serve_args(args)
    assert args.scheduling_policy == "priority"
    if args.tool_call_parser:
        ToolParserManager.get_tool_parser(args.tool_call_parser)
    if args.reasoning_parser:
        ReasoningParserManager.get_reasoning_parser(args.reasoning_parser)
    print("accepted")
"""


def test_vllm_accepts_the_command_of_every_family(server_environment):
    commands = []
    for family in FAMILIES:
        spec = ModelSpec("m", "command", "hf:some/model", context_tokens=0, preset="vllm", args=reasoning_args(family.vllm, ()))
        spec = replace(spec, tool_parser=family.vllm.tools, gpu_setup=GpuSetup(devices=("0",)))
        commands.append(template_of(spec).filled(dict.fromkeys(PLACEHOLDERS, "1")).command[2:])
    folder = Path(shutil.which("vllm", path=SEARCH_PATH)).resolve().parent
    python = next(each for each in (folder / "venv/bin/python", folder / "python") if each.exists())
    done = subprocess.run([python, "-c", PARSE], input=json.dumps(commands), capture_output=True, text=True, check=False)
    assert done.stdout.count("accepted") == len(FAMILIES), done.stderr


def with_longer_context(folder):
    """Copy SmolLM2 with a longer context. Its least cache already holds its own."""
    snapshot = snapshot_download(SMOL.removeprefix("hf:"), allow_patterns=["*.json", "*.txt", "model.safetensors"])
    config = shutil.copytree(snapshot, folder) / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 32_768}))
    return f"path:{folder}"


@pytest.fixture(scope="module")
def roost(server_environment, tmp_path_factory):
    folder = tmp_path_factory.mktemp("vllm")
    (folder / "sitecustomize.py").write_text("import sys\nballast = b'x' * 1_500_000_000 * ('--multiprocessing-fork' in sys.argv)\n")
    heavier = f'options.env.PYTHONPATH = "{folder}"\noptions.env.VLLM_WORKER_MULTIPROC_METHOD = "spawn"\n'
    entries = {"smol": (with_longer_context(folder / "smol"), ""), "gpt2": (GPT2, ""), "heavier": (SMOL, heavier)}
    catalogue = "".join(
        f'[models.{name}]\npreset = "vllm"\nsource = "{source}"\nargs = {ARGS}\n{more}' for name, (source, more) in entries.items()
    )
    with example_cluster(folder, catalogue, "--memory", "9GB", "--no-vllm-spare") as roost:
        yield roost


def complete(roost, model, words=1, **fields):
    body = {"model": model, "prompt": "the " * words, "max_tokens": 2, **fields}
    return ok(roost.http.post("/v1/completions", json=body))["usage"]


def engines(roost):
    return {each.pid for each in descendants(roost.worker_pid) if is_alive(each) and "EngineCore" in " ".join(each.cmdline())}


@pytest.mark.sweep(0)
def test_two_models_stay_loaded_together(roost):
    complete(roost, "smol")
    complete(roost, "gpt2")
    before = engines(roost)
    complete(roost, "smol")
    assert (roost.loaded(), engines(roost), len(before)) == ({"smol", "gpt2"}, before, 2)


@pytest.mark.sweep(0)
def test_a_long_prompt_makes_one_grow_and_leaves_the_other_alone(roost):
    complete(roost, "smol")
    complete(roost, "gpt2")
    size, before = roost.sizes()["smol"], engines(roost)
    assert roost.http.post("/v1/completions", json={"model": "smol", "prompt": "a " * 34_000, "max_tokens": 2}).status_code == 400
    assert engines(roost) == before  # no size holds that prompt

    assert complete(roost, "smol", 12_000, max_tokens=8000, stop=[" ", "\n", "the"])["prompt_tokens"] >= 12_000
    complete(roost, "gpt2")
    assert roost.sizes()["smol"] > size
    assert (roost.loaded(), len(engines(roost) & before)) == ({"smol", "gpt2"}, 1)


@pytest.mark.sweep(0)
def test_an_estimate_that_is_far_too_small_recovers(roost):
    complete(roost, "heavier")
    assert "server_start_corrected" in roost.cluster.log(WORKER)
