"""Render chat messages into a prompt, in the llama.cpp child process. Uses the model's configured chat template, else the GGUF file's."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

from roost.service.gguf.header import chat_template_of, read_header
from roost.worker.engines.gguf.chat_template import ChatTemplate, TemplateFailed
from roost.worker.engines.interface import NO_CHAT_TEMPLATE
from roost.worker.engines.llamacpp.bindings import Weights
from roost.worker.engines.llamacpp.generation import InvalidPrompt
from roost.worker.engines.process.frames import Message, get_str

# Template variable -> GGUF key of the token's id. "seperator" is the format's own spelling.
_SPECIAL_TOKENS: Final = {
    "bos_token": "tokenizer.ggml.bos_token_id",
    "eos_token": "tokenizer.ggml.eos_token_id",
    "unk_token": "tokenizer.ggml.unknown_token_id",
    "sep_token": "tokenizer.ggml.seperator_token_id",
    "pad_token": "tokenizer.ggml.padding_token_id",
    "cls_token": "tokenizer.ggml.cls_token_id",
    "mask_token": "tokenizer.ggml.mask_token_id",
}


class ChatRenderer:
    """Renders chats into prompts. The template is `override` from the model's configuration, else the GGUF file's, loaded on first use."""

    def __init__(self, path: Path, override: str, weights: Weights) -> None:
        self._path = path
        self._override = override
        self._weights = weights
        self._template: ChatTemplate | None = None

    def with_prompt(self, command: Message) -> Message:
        """Return the worker's start-generation message with any chat messages rendered into its `prompt` field. Raises InvalidPrompt."""
        messages = get_str(command, "messages")
        if not messages:
            return command
        try:
            return {**command, "prompt": self._load_template().render(json.loads(messages))}
        except TemplateFailed as error:
            raise InvalidPrompt("messages", str(error)) from error

    def _load_template(self) -> ChatTemplate:
        if self._template is None:
            source = self._override or chat_template_of(self._path)
            if not source:
                raise TemplateFailed(NO_CHAT_TEMPLATE)
            metadata = read_header(self._path).metadata
            ids = {name: token for name, key in _SPECIAL_TOKENS.items() if isinstance(token := metadata.get(key), int)}
            texts = {name: self._weights.special_text(token) for name, token in ids.items()}
            self._template = ChatTemplate(source, texts, adds_bos=self._weights.tokenize("a")[:1] == [ids.get("bos_token")])
        return self._template
