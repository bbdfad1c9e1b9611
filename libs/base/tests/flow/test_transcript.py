"""The tokens of a generation that a client has received."""

from hypothesis import given
from hypothesis import strategies as st

from roost.flow.stream_events import Token
from roost.flow.transcript import PackedTokens


@given(st.lists(st.tuples(st.integers(-1, 2**31 - 1), st.text(), st.sampled_from(["", '{"reasoning": "so"}']))))
def test_packed_tokens_come_out_as_they_went_in(parts: list[tuple[int, str, str]]) -> None:
    tokens, packed = tuple(Token(index, *part) for index, part in enumerate(parts)), PackedTokens()
    for token in tokens:
        packed.append(token)
    assert (packed.count, packed.unpacked()) == (len(tokens), tokens)
