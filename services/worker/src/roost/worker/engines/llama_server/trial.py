"""Generate a few tokens with a model, or score another run's tokens, for the check of a GPU. Runs in the model's process."""

import json
import secrets
from typing import Any, Final

import xllamacpp

from roost.worker.engines.process.frames import Message, get_int, get_str

CONTEXT_TOKENS: Final = 512
CANDIDATES: Final = 20


def try_model(command: Message) -> Message:
    """With `count`, generate that many `tokens` on the GPUs. Otherwise give the `gaps` of the given `tokens` on the CPU.

    A gap is how far a token's log probability is below that of the best one, or null if it is not among the likely ones.
    """
    parameters = xllamacpp.CommonParams()
    parameters.model.path, parameters.n_ctx, parameters.n_parallel = get_str(command, "path"), CONTEXT_TOKENS, 1
    parameters.hostnames, parameters.port, parameters.api_keys = ["127.0.0.1"], 0, [secrets.token_hex()]
    parameters.fit_params = parameters.warmup = parameters.ui = False
    parameters.n_gpu_layers, parameters.no_op_offload = (-1, False) if "count" in command else (0, True)
    prompt = get_str(command, "prompt")
    try:
        server = xllamacpp.Server(parameters)
        if "count" in command:
            reply = _complete(server, prompt=prompt, n_predict=get_int(command, "count"), ignore_eos=True)
            return {"tokens": json.dumps([step["id"] for step in reply])}
        tokens = json.loads(get_str(command, "tokens"))
        return {"gaps": json.dumps([_gap(server, [prompt, *tokens[:at]], token) for at, token in enumerate(tokens)])}
    except (ValueError, RuntimeError, OSError, MemoryError) as error:
        return {"why": str(error)}


def _gap(server: xllamacpp.Server, prompt: list[str | int], token: int) -> float | None:
    steps = _complete(server, prompt=prompt, n_predict=1)
    if not steps:  # the best token is part of a character, and has no probabilities of its own
        return 0.0
    logprobs = {each["id"]: each["logprob"] for each in steps[0]["top_logprobs"]}
    return max(logprobs.values()) - logprobs[token] if token in logprobs else None


def _complete(server: xllamacpp.Server, **fields: object) -> list[Any]:
    """Return each token of a greedy completion with its alternatives. Raises RuntimeError."""
    reply = server.handle_completions({"temperature": 0, "repeat_penalty": 1, "n_probs": CANDIDATES, **fields})
    if "choices" not in reply:
        raise RuntimeError(reply.get("message") or reply)
    return list((reply["choices"][0]["logprobs"] or {}).get("content", ()))
