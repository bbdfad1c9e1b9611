"""Cutting text at stop strings, for any tokenization."""

from hypothesis import given
from hypothesis import strategies as st

from roost.worker.engines.interface import GeneratedToken
from roost.worker.engines.text import StopFilter

PIECES = st.lists(st.text(alphabet="ab", max_size=3), max_size=12)
STOPS = st.lists(st.text(alphabet="ab", min_size=1, max_size=4), max_size=3)


def run(pieces: list[str], stops: list[str]) -> tuple[list[GeneratedToken], bool]:
    emitted: list[GeneratedToken] = []
    stop = StopFilter(stops)
    for number, piece in enumerate(pieces):
        emitted += stop.push(GeneratedToken(number, piece))
        if stop.is_stopped:
            return emitted, True
    return emitted + stop.flush(), False


def text_before_the_first_stop(text: str, stops: list[str]) -> str | None:
    """Reference implementation: extend the text one character at a time and search for stop strings."""
    for end in range(len(text) + 1):
        starts = [end - len(stop) for stop in stops if text[:end].endswith(stop)]
        if starts:
            return text[: min(starts)]
    return None


@given(PIECES, STOPS)
def test_text_ends_before_the_first_stop_string_to_be_complete(pieces: list[str], stops: list[str]) -> None:
    emitted, is_stopped = run(pieces, stops)
    expected = text_before_the_first_stop("".join(pieces), stops)
    assert is_stopped == (expected is not None)
    assert "".join(token.text for token in emitted) == ("".join(pieces) if expected is None else expected)


@given(PIECES, STOPS)
def test_tokens_come_out_in_order_and_without_gaps(pieces: list[str], stops: list[str]) -> None:
    emitted, _ = run(pieces, stops)
    assert [token.id for token in emitted] == list(range(len(emitted)))


@given(PIECES)
def test_without_stop_strings_nothing_is_held_back(pieces: list[str]) -> None:
    stop = StopFilter([])
    for number, piece in enumerate(pieces):
        assert stop.push(GeneratedToken(number, piece)) == [GeneratedToken(number, piece)]


def test_a_possible_stop_string_prefix_is_held_until_it_is_ruled_out() -> None:
    stop = StopFilter(["\n\nQ:"])
    assert stop.push(GeneratedToken(1, "yes\n")) == []
    assert stop.push(GeneratedToken(2, "\n")) == []
    assert stop.push(GeneratedToken(3, "A:")) == [GeneratedToken(1, "yes\n"), GeneratedToken(2, "\n"), GeneratedToken(3, "A:")]


@given(PIECES, STOPS, st.integers(0, 12))
def test_resumed_text_continues_without_duplicates(pieces: list[str], stops: list[str], cut: int) -> None:
    tokens = [GeneratedToken(number, piece) for number, piece in enumerate(pieces)]
    whole = emitted_by(StopFilter(stops), tokens)
    cut = min(cut, len(whole))
    resumed = StopFilter(stops)
    for token in tokens[:cut]:
        resumed.push_replayed(token)
    assert emitted_by(resumed, tokens[cut:]) == whole[cut:]


def emitted_by(emitter: StopFilter, tokens: list[GeneratedToken]) -> list[GeneratedToken]:
    emitted: list[GeneratedToken] = []
    for token in tokens:
        if emitter.is_stopped:
            return emitted
        emitted += emitter.push(token)
    return emitted + emitter.flush()


def test_a_stop_string_may_begin_in_resumed_text() -> None:
    emitter = StopFilter(["END"])
    emitter.push_replayed(GeneratedToken(-1, "some text, E"))
    assert emitter.push(GeneratedToken(1, "ND and more")) == []
    assert emitter.is_stopped
