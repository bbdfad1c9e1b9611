"""Build a GGUF token list from a tokenizer.json."""

import gguf

from roost.cluster.values import Table, table
from roost.worker.model_files.convert.model_config import UnsupportedModel


def tokens_of(tokenizer: Table, count: int) -> tuple[list[str], list[gguf.TokenType]]:
    """Return the text and type of each of `count` token ids. Ids without a token get the type UNUSED.

    Raises UnsupportedModel if a token's id is out of range.
    """
    texts = [f"[PAD{number}]" for number in range(count)]  # token texts must be unique
    kinds = [gguf.TokenType.UNUSED] * count
    found = [(text, number, gguf.TokenType.NORMAL) for text, number in table(table(tokenizer.get("model")).get("vocab")).items()]
    added = tokenizer.get("added_tokens")
    for token in map(table, added if isinstance(added, list) else []):
        kind = gguf.TokenType.CONTROL if token.get("special") else gguf.TokenType.USER_DEFINED
        found.append((str(token.get("content")), token.get("id"), kind))
    for text, number, kind in found:
        if not isinstance(number, int) or not 0 <= number < count:
            raise UnsupportedModel(f"has the token {text!r:.40} with id {number!r:.20}, outside its vocabulary of {count}")
        texts[number], kinds[number] = text, kind
    return texts, kinds
