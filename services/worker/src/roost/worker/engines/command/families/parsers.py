"""Map a model's family to the parsers of its tool calls and its reasoning. No IO.

The names are those of vLLM 0.36 and SGLang 1.0. One architecture can have several formats, so the chat template decides among them.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from roost.worker.engines.server_flags import has_flag, makes_pooling_model

TOOL_FLAG: Final = "--tool-call-parser"
REASONING_FLAG: Final = "--reasoning-parser"
_JSON_CALLS: Final = '"parameters": dictionary'  # how Llama's templates ask for a call in JSON


class Parsers(NamedTuple):
    """One server's names for a family's parsers. "" means that it has none, or needs none."""

    tools: str = ""
    reasoning: str = ""


class Family(NamedTuple):
    """The models of these `types` whose chat template has the `marker`. Without a template, their name must match `name` instead.

    They get the reasoning parser if their template begins a response with reasoning, or their name matches `thinkers`.
    """

    types: str
    marker: str
    name: str
    vllm: Parsers
    sglang: Parsers
    thinkers: str = "(?!)"


_QWEN3: Final = "qwen3 qwen3_moe qwen3_next qwen3_vl qwen3_vl_moe"
_MISTRAL: Final = "mistral mistral3 ministral ministral3 mixtral"
_QWEN_XML: Final = Parsers("qwen3_coder", "qwen3")
_GEMMA: Final = Parsers("gemma4", "gemma4")
_GLM47: Final = Parsers("glm47", "glm45")
_KIMI: Final = Parsers("kimi_k2", "kimi_k2")
_KIMI_K3: Final = Parsers("kimi_k3", "kimi_k3")
_MIMO: Final = Parsers("mimo", "mimo")
_STEP: Final = Parsers("step3p5", "step3p5")
FAMILIES: Final = (  # the first match counts
    Family("gpt_oss", "", "", Parsers("openai"), Parsers("gpt-oss", "gpt-oss"), thinkers=""),
    Family("deepseek_v4", "", "", Parsers("deepseek_v4", "deepseek_v4"), Parsers("deepseekv4", "deepseek-v4"), thinkers=""),
    Family("deepseek_v32", "", "", Parsers("deepseek_v32", "deepseek_v3"), Parsers("deepseekv32", "deepseek-v3"), thinkers=""),
    # The templates of these do not render the tools.
    Family("deepseek_v3", "thinking is defined", r"v3\.1", Parsers("", "deepseek_v3"), Parsers("", "deepseek-v3"), thinkers=""),
    Family("deepseek_v3 llama qwen2 qwen3", "tool▁calls▁begin", "-r1", Parsers("", "deepseek_r1"), Parsers("", "deepseek-r1"), "-r1"),
    Family("qwen3_5 qwen3_5_moe", "<function=", "", _QWEN_XML, _QWEN_XML),
    Family(_QWEN3, "<function=", "coder", _QWEN_XML, _QWEN_XML),
    Family(_QWEN3, "<tool_call>", "", Parsers("hermes", "qwen3"), Parsers("qwen", "qwen3"), thinkers="thinking"),
    Family("nemotron_h", "<function=", "nemotron-3", Parsers("qwen3_coder", "nemotron_v3"), Parsers("qwen3_coder")),
    Family("qwen2", "<tool_call>", "", Parsers("hermes", "deepseek_r1"), Parsers("qwen", "deepseek-r1")),
    Family("llama mistral", "<tool_call>", "hermes-[23]", Parsers("hermes"), Parsers("qwen")),
    Family("llama", _JSON_CALLS, r"llama-?3\.[1-3].*instruct", Parsers("llama3_json"), Parsers("llama3")),
    Family("llama4", _JSON_CALLS, "(?!)", Parsers(), Parsers()),  # no parser reads what this template asks for
    Family("llama4", "ipython", "instruct", Parsers("llama4_pythonic"), Parsers("pythonic")),
    Family(_MISTRAL, "[THINK]", "reasoning", Parsers("mistral", "mistral"), Parsers("mistral"), thinkers=""),
    Family(_MISTRAL, "[TOOL_CALLS]", r"^(?!.*(base|v0\.[12]))", Parsers("mistral"), Parsers("mistral")),
    Family("gemma4 gemma4_unified", "tool_call", "", _GEMMA, _GEMMA),
    Family("glm4_moe_lite glm_moe_dsa", "<arg_key>", "", _GLM47, _GLM47),
    Family("glm4_moe", "{function-name}<arg_key>", r"4\.7", _GLM47, _GLM47),
    Family("glm4_moe glm4v_moe", "<arg_key>", "", Parsers("glm45", "glm45"), Parsers("glm", "glm45")),
    Family("kimi_k2 kimi_k25", "tool_calls_section", "", _KIMI, _KIMI, thinkers="thinking"),
    Family("kimi_k3", "", "", _KIMI_K3, _KIMI_K3, thinkers=""),
    Family("minimax_m3 minimax_m3_vl", "", "", Parsers("minimax_m3", "minimax_m3"), Parsers("minimax-m3", "minimax-m3"), thinkers=""),
    Family("mimo_v2 mimo_v2_flash", "<function=", "^(?!.*base)", _MIMO, _MIMO),
    Family("step3p5 step3p7", "<function=", "^(?!.*base)", _STEP, _STEP, thinkers=""),
    Family("minimax_m2", "minimax:tool_call", "", Parsers("minimax_m2", "minimax_m2"), Parsers("minimax-m2", "minimax")),
    Family("seed_oss", "<seed:tool_call>", "instruct", Parsers("seed_oss"), Parsers()),
    Family("lfm2 lfm2_moe", "tool", "", Parsers("lfm2"), Parsers("lfm2")),
)


def parsers_for(server: str, model_type: str, template: str, name: str) -> Parsers:
    """Return a model's parsers on "vllm" or "sglang". `template` is its chat template or "", and `name` its repository or folder."""
    for family in FAMILIES:
        is_format = family.marker in template if template else re.search(family.name, name, re.IGNORECASE) is not None
        if is_format and model_type in family.types.split():
            parsers = family.vllm if server == "vllm" else family.sglang
            thinks = _begins_with_reasoning(template) or re.search(family.thinkers, name, re.IGNORECASE)
            return parsers if thinks else Parsers(parsers.tools)
    return Parsers()


def _begins_with_reasoning(template: str) -> bool:
    """Return whether a template asks for reasoning by default. For any other, a parser could take the whole response for that."""
    if "enable_thinking is defined and enable_thinking is true" in template:  # only on request
        return False
    _, _, generation_prompt = template.rpartition("add_generation_prompt")
    return "enable_thinking" in template or "<think>" in generation_prompt


def reasoning_args(parsers: Parsers, args: Sequence[str]) -> tuple[str, ...]:
    """Return the arguments that an entry lacks to keep its model's reasoning out of `content`."""
    if not parsers.reasoning or makes_pooling_model(args) or has_flag(args, REASONING_FLAG, "--config", "--chat-template"):
        return ()
    return REASONING_FLAG, parsers.reasoning
