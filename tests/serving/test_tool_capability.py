"""/api/show lists tools only for a server that can call them, and gives the system prompt. No model server starts."""

import pytest
from example_cluster import example_cluster, ok
from installed_servers import eventually

pytestmark = pytest.mark.slow
ENTRIES = {
    "vllm": ('preset = "vllm"', False),
    "vllm-half": ('preset = "vllm"\nargs = ["--tool-call-parser", "hermes"]', True),
    "vllm-parser": ('preset = "vllm"\nargs = ["--enable-auto-tool-choice", "--tool_call_parser=hermes"]', True),
    "vllm-config": ('preset = "vllm"\nargs = ["--config", "vllm.yaml"]', True),
    "sglang-command": ('command = ["python3", "-m", "sglang.launch_server", "--port", "{port}"]', False),
    "sglang-parser": ('preset = "sglang"\nargs = ["--tool-call-parser", "qwen"]', True),
    "whisper": ('preset = "whisper.cpp"', False),
    "other": ('command = ["my-server", "{port}"]', True),
}


def test_a_server_without_a_tool_parser_does_not_claim_tools(tmp_path):
    catalogue = "".join(f'[models.{name}]\nsource = "path:{tmp_path}"\nsize = "1MB"\n{keys}\n' for name, (keys, _) in ENTRIES.items())
    with example_cluster(tmp_path, catalogue) as roost:
        eventually(lambda: roost.http.post("/api/show", json={"model": "vllm"}).is_success)
        claims = {name: "tools" in ok(roost.http.post("/api/show", json={"model": name}))["capabilities"] for name in ENTRIES}
    assert claims == {name: has_tools for name, (_, has_tools) in ENTRIES.items()}


def test_a_system_prompt_is_shown_as_it_is_written(tmp_path):
    system = "Link to https://shop.example/find?q=NAME"
    catalogue = f'[models.m]\nsource = "path:{tmp_path}"\nsize = "1MB"\npreset = "vllm"\nrequest.system = "{system}"\n'
    with example_cluster(tmp_path, catalogue) as roost:
        eventually(lambda: "system" in roost.http.post("/api/show", json={"model": "m"}).json())
        assert ok(roost.http.post("/api/show", json={"model": "m"}))["system"] == system
