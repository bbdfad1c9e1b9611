"""Send a table of requests and commands to `roost serve`, and note the outcome of each. The hub is a stand-in.

To record a release's outcomes: ROOST_TEST_RECORD=COMMIT .venv/bin/pytest tests/compat/test_outcomes.py
"""

import json
import shlex
import subprocess
from contextlib import contextmanager

from hang_timeout import HANG_TIMEOUT_S
from serve_process import ROOST, flags, running
from stub_hub import stub_hub
from tiny_encoders import write_tiny_bert
from tiny_gguf import write_tiny_gguf

VERSION = 1
MODEL = "org/a-GGUF:Q8_0"
HELLO = [{"role": "user", "content": "ba be"}]
FUNCTION = {"name": "read", "parameters": {"type": "object", "properties": {}}}
TOOLS = [{"type": "function", "function": FUNCTION}]
# The values that must stay as they were. Of all other fields, only the name and the type must.
STABLE = {"object", "model", "type", "role", "status", "code", "param", "finish_reason", "stop_reason", "done_reason", "done"}
COUNTS = {"prompt_tokens", "completion_tokens", "input_tokens", "output_tokens", "prompt_eval_count", "eval_count"}
GREEDY = {"temperature": 0, "max_tokens": 3}
OLLAMA = {"stream": False, "options": {"temperature": 0, "num_predict": 3}}
BODIES = {
    "/v1/chat/completions": {"messages": HELLO, **GREEDY},
    "/v1/completions": {"prompt": "ba be", **GREEDY},
    "/v1/embeddings": {"model": "embedder", "input": ["a b", "c"]},
    "/v1/responses": {"input": "ba be", "temperature": 0, "max_output_tokens": 3},
    "/v1/messages": {"messages": HELLO, **GREEDY},
    "/v1/messages/count_tokens": {"messages": HELLO},
    "/completion": {"prompt": "ba be", "temperature": 0, "n_predict": 3},
    "/tokenize": {"content": "ba be"},
    "/apply-template": {"messages": HELLO},
    "/api/chat": {"messages": HELLO, **OLLAMA},
    "/api/generate": {"prompt": "ba be", **OLLAMA},
    "/api/embed": {"model": "embedder", "input": ["a b", "c"]},
    "/api/embeddings": {"model": "embedder", "prompt": "a b"},
    "/api/show": {},
}
VARIATIONS = {
    "/v1/chat/completions": [
        {"stream": True, "stream_options": {"include_usage": True}},
        {"model": f"hf.co/{MODEL}"},
        {"model": MODEL.upper()},
        {"model": "absent"},
        {"messages": []},
        {"messages": [{"role": "user", "content": "ba " * 600}]},
        {"n": 2},
        {"logprobs": True, "top_logprobs": 2},
        {"stop": ["zzz"], "seed": 1, "user": "u"},
        {"response_format": {"type": "json_schema", "json_schema": {"name": "n", "schema": {"enum": [777777]}}}},
        {"service_tier": "flex"},
        {"tools": TOOLS},
        {"tools": TOOLS, "tool_choice": "none"},
        {"tools": TOOLS, "tool_choice": {"type": "auto"}},
        {"tools": TOOLS, "tool_choice": "required"},
        {"functions": [FUNCTION]},
        {"functions": [FUNCTION], "function_call": "none"},
        {"web_search_options": {}},
    ],
    "/v1/completions": [{"stream": True}, {"prompt": ["ba", "be"]}, {"echo": True}, {"best_of": 2}, {"suffix": "bo"}, {"suffix": "\n"}],
    "/v1/embeddings": [{"encoding_format": "base64"}, {"dimensions": 4}, {"dimensions": 1536}, {"input": 7}],
    "/v1/responses": [{"stream": True}, {"instructions": "bo"}, {"previous_response_id": "resp_absent"}],
    "/v1/messages": [{"stream": True}, {"system": "bo"}, {"model": "absent"}],
    "/api/chat": [{"stream": True}, {"keep_alive": "10m"}, {"keep_alive": "5min"}, {"keep_alive": "forever"}, {"messages": []}],
    "/api/generate": [{"stream": True}, {"raw": True}, {"context": [1]}],
    "/api/embed": [{"dimensions": 4}, {"dimensions": 0}, {"dimensions": 1536}],
}
LISTINGS = ("/v1/models", f"/v1/models/{MODEL}", "/api/tags", "/api/ps", "/api/version")
COMMANDS = (
    "models --json",
    f"models show {MODEL} --json",
    "models files --json",
    "state --json",
    f"generate {MODEL} ba --max-tokens 2 --json",
    "generate absent ba",
    f"models set {MODEL} limits.default_max_tokens=5 --json",
    f"models set {MODEL} limits.nothing=5",
    f"unload {MODEL}",
    f"load {MODEL}",
    "tenants set team at_once=2 --json",
    "tenants list --json",
    "api-keys create key --tenant team --json",
    "api-keys list --json",
    "usage --json",
    "pull hf:org/b-GGUF:Q8_0",
    "pull hf:org/c-GGUF:Q8_0",
    "pull hf:org/c-GGUF:Q2_K",
    "models set org/b-GGUF:Q8_0 aliases=short",
    "models add any --cluster --member org/c-GGUF:Q8_0",
    "models remove any",
    "models remove embedder",
    "models remove absent",
    "models remove hf.co/org/c-GGUF:Q8_0",
    "models add d --source hf:org/d-GGUF:Q8_0",
    "models add e --source hf:org/e-GGUF:Q8_0",
    "pull d e --models models.toml",
    "models remove d",
    "models remove e --models models.toml",
    "models prune --unlisted --json",
    "models remove short",
    "models remove org/b-GGUF:Q8_0 --cluster",
)


def facts_of(value, path=""):
    """Yield a line for each field of a JSON value, with its type, or with its value if that must not change."""
    name = path.rpartition(".")[2]
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from facts_of(inner, f"{path}.{key}")
    elif isinstance(value, list):
        if name in ("embedding", "embeddings[]"):
            yield f"{path} has {len(value)}"
        for inner in value:
            yield from facts_of(inner, f"{path}[]")
    elif (name in STABLE | COUNTS and "timings" not in path) or path in (".data[].id", ".models[].name"):
        yield f"{path} = {json.dumps(value)}"
    elif value is not None:
        yield f"{path}: {'number' if type(value) in (int, float) else type(value).__name__}"


def facts_in(text):
    """Return the facts of a JSON text, or of all events of a stream."""
    try:
        values = [json.loads(text)]
    except ValueError:
        values = [json.loads(line.removeprefix("data: ")) for line in text.splitlines() if line.startswith(("{", "data: {"))]
    return {fact for value in values for fact in facts_of(value)}


@contextmanager
def _served(folder, variables):
    (folder / "own").mkdir()
    write_tiny_bert(folder / "own/embedder.gguf")
    content = write_tiny_gguf(folder / "chat.gguf", only_words=True).read_bytes()
    with stub_hub() as hub:
        for letter in "abcde":
            hub.publish(f"org/{letter}-GGUF", f"{letter}-Q8_0.gguf", content + letter.encode())
        variables = hub.environment(folder) | {"XDG_STATE_HOME": str(folder / "states")} | variables
        with running(folder, [*ROOST, "serve", f"hf:{MODEL}", folder / "own", *flags(folder)], **variables) as served:
            yield served, served.environment | variables


def outcomes(folder, **variables):
    """Return the facts of each request and command, by its text. A PYTHONPATH in `variables` selects another release."""
    found = {}
    with _served(folder, variables) as (served, environment):
        for path, body in BODIES.items():
            for fields in ({}, *VARIATIONS.get(path, ())):
                sent = {"model": MODEL, "cache_prompt": False, **body, **fields}
                response = served.http.post(served.root + path, json=sent)
                found[f"POST {path} {json.dumps(fields):.200}"] = {f"status {response.status_code}", *facts_in(response.text)}
        for path in LISTINGS:
            response = served.http.get(served.root + path)
            found[f"GET {path}"] = {f"status {response.status_code}", *facts_in(response.text)}
        for line in COMMANDS:
            words = [*ROOST, *shlex.split(line)]
            done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
            files = sorted(path.name[0] for path in (folder / "store").glob("fetched-*/*.gguf"))
            facts = {fact for fact in facts_in(done.stdout) if " = " not in fact}
            found[f"roost {line}"] = {f"exit {done.returncode}", f"downloads {' '.join(files)}", *facts}
    return found
