"""Build copy-and-paste commands that call a local gateway with curl or the OpenAI client. Pure."""

from __future__ import annotations

import json
import shlex


def curl_line(gateway: str, model: str, prompt: str, max_tokens: int) -> str:
    """Build a curl command that streams a completion from `gateway` (HOST:PORT)."""
    body = {"model": model, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "stream": True}
    return shlex.join(["curl", "-N", f"http://{gateway}/v1/completions", "-d", json.dumps(body, ensure_ascii=False)])


def openai_line(python: str, gateway: str, model: str, prompt: str, max_tokens: int) -> str:
    """Build a command that requests a completion with the `openai` package, which `python` must have installed."""
    arguments = f"model={json.dumps(model)}, prompt={json.dumps(prompt)}, max_tokens={max_tokens}, temperature=0"
    program = (
        f'import openai; client = openai.OpenAI(base_url="http://{gateway}/v1", api_key="none"); '
        f"print(client.completions.create({arguments}).choices[0].text)"
    )
    return shlex.join([python, "-W", "ignore", "-c", program])
