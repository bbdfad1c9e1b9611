"""A GGUF model for the real llama.cpp whose next token depends on the last token alone, so that a test can script its answers."""

from collections.abc import Mapping, Sequence
from itertools import pairwise, product
from pathlib import Path

import gguf
import numpy as np

WIDTH = 64
END = "</s>"


def write_scripted_gguf(path: Path, chat_template: str, answers: Mapping[str, Sequence[str]]) -> Path:
    """Write a model that follows each key of `answers` with its pieces, and ends. A piece is one token, and may occur only once."""
    following = {piece: after for cue, pieces in answers.items() for piece, after in pairwise([cue, *pieces, END])}
    return _write(path, chat_template, following, END, trained=8192)


def write_reciter(path: Path, chat_template: str, pieces: Sequence[str], trained: int = 32_768) -> Path:
    """Write a model that answers any prompt with `pieces`, whatever its sampling."""
    return _write(path, chat_template, dict(pairwise([*pieces, END])), pieces[0], trained)


def unique_words(count: int, first: int = 0) -> list[str]:
    """Return pieces that no prompt of the tests has."""
    words = (" " + "".join(letters) for letters in product("QXZJ", *["aeiouy", "bcdfgklmnprst"] * 2))
    return list(words)[first : first + count]


def _write(path: Path, chat_template: str, following: Mapping[str, str], otherwise: str, trained: int) -> Path:
    tokens = ["<unk>", "<s>", END, *(f"<0x{byte:02X}>" for byte in range(256)), "▁"]
    pieces = [piece for piece in following if piece not in tokens]
    tokens += pieces
    kinds = [gguf.TokenType.UNKNOWN, *[gguf.TokenType.CONTROL] * 2, *[gguf.TokenType.BYTE] * 256, gguf.TokenType.NORMAL]
    numbers = {token: number for number, token in enumerate(tokens)}
    # Each token has a random code, and its embedding is the code of the next. That token's logit is then far above all others.
    output = np.random.default_rng(1).choice([-1.0, 1.0], (len(tokens), WIDTH)).astype(np.float32)
    embeddings = output[[numbers[following.get(token, otherwise)] for token in tokens]]
    writer = gguf.GGUFWriter(str(path), "llama")
    writer.add_context_length(trained)
    writer.add_embedding_length(WIDTH)
    writer.add_block_count(1)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(2)
    writer.add_head_count_kv(2)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list(tokens)
    writer.add_token_scores([0.0] * len(tokens))
    writer.add_token_types(kinds + [gguf.TokenType.USER_DEFINED] * len(pieces))
    writer.add_bos_token_id(1)
    writer.add_eos_token_id(2)
    writer.add_add_space_prefix(False)
    writer.add_chat_template(chat_template)
    writer.add_tensor("token_embd.weight", embeddings)
    writer.add_tensor("output.weight", output)
    for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"):
        writer.add_tensor(f"{name}.weight", np.ones(WIDTH, np.float32))
    for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
        writer.add_tensor(f"blk.0.{name}.weight", np.zeros((WIDTH, WIDTH), np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


# Qwen's format for tool calls. The prompt ends with a cue, which is <result> only if the tool's result has reached the template.
WEATHER_TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content or '' }}"
    '{% for call in m.tool_calls or [] %}<tool_call>\n{"name": "{{ call.function.name }}", '
    '"arguments": {{ call.function.arguments | tojson }}}\n</tool_call>{% endfor %}<|im_end|>\n{% endfor %}'
    "{% if add_generation_prompt %}<|im_start|>assistant\n"
    "{% if messages[-1].role == 'tool' and 'Paris' in messages[-1].content %}<result>"
    "{% elif 'weather' in (messages[-1].content or '') %}<question>{% endif %}{% endif %}"
)
WEATHER = "It is sunny in Paris."


def write_weather_model(path: Path) -> Path:
    """Write a model that calls get_weather for Paris when it is asked about the weather, and says WEATHER once it has the result."""
    call = ["<tool_call>", '\n{"name": "get_weather",', ' "arguments": {"city": "Par', 'is"}}\n', "</tool_call>"]
    return write_scripted_gguf(path, WEATHER_TEMPLATE, {"<question>": call, "<result>": ["It is", " sunny in Paris."]})


# Qwen3's formats for reasoning and tool calls.
QWEN_TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n"
    "{% if m.reasoning_content %}{{ '<think>\n' + m.reasoning_content | trim + '\n</think>\n\n' }}{% endif %}{{ m.content or '' }}"
    '{% for call in m.tool_calls or [] %}<tool_call>\n{"name": "{{ call.function.name }}", '
    '"arguments": {{ call.function.arguments | tojson }}}\n</tool_call>{% endfor %}<|im_end|>\n{% endfor %}'
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
WRITE_PARAMETERS = {"type": "object", "properties": {"text": {"type": "string"}}, "required": ["text"]}
WRITE_TOOL = {"type": "function", "function": {"name": "write", "description": "", "parameters": WRITE_PARAMETERS}}


def call_pieces(words: Sequence[str]) -> list[str]:
    """Return the pieces of a call of WRITE_TOOL with these words."""
    return ["<tool_call>", '\n{"name": "write", "arguments": {"text": "', *words, '"}}\n', "</tool_call>"]
