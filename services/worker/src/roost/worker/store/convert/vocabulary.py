"""The tokens of a model by number, as a GGUF file lists them."""

from __future__ import annotations

import gguf

from roost.cluster.json_tables import Table, table
from roost.worker.store.convert.model_config import UnsupportedModel


def tokens_of(tokenizer: Table, count: int) -> tuple[list[str], list[gguf.TokenType]]:
    """Texts and kinds of the `count` tokens that a tokenizer.json and the embeddings have. Numbers without a token are of the kind UNUSED.

    Raises Unfit where a token has a number beyond them.
    """
    texts = [f"[PAD{number}]" for number in range(count)]  # each must have a text of its own
    kinds = [gguf.TokenType.UNUSED] * count
    found = [(text, number, gguf.TokenType.NORMAL) for text, number in table(table(tokenizer.get("model")).get("vocab")).items()]
    added = tokenizer.get("added_tokens")
    for token in map(table, added if isinstance(added, list) else []):
        kind = gguf.TokenType.CONTROL if token.get("special") else gguf.TokenType.USER_DEFINED
        found.append((str(token.get("content")), token.get("id"), kind))
    for text, number, kind in found:
        if not isinstance(number, int) or not 0 <= number < count:
            raise UnsupportedModel(f"has the token {text!r:.40} as number {number!r:.20} of {count}")
        texts[number], kinds[number] = text, kind
    return texts, kinds
