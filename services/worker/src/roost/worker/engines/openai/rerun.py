"""Verify a rerun: a request that cannot be continued is sent again with the same seed, and must repeat the output already sent. No IO."""

from roost.cluster.chat import is_plain_text
from roost.cluster.errors import InvalidField
from roost.worker.engines.interface import GeneratedToken, Resume


class SentPrefix:
    """The output that a client received before a failover. When the request is rerun, the same prefix is verified and not sent again."""

    def __init__(self, resume: Resume) -> None:
        self._text = resume.text
        self._ids = () if resume.text else resume.ids  # a caller may give these alone
        self._matched = 0  # characters
        self._tokens_left = resume.first_index

    def strip(self, token: GeneratedToken) -> GeneratedToken | None:
        """Return the part of `token` that the client has not yet received, or None if there is none.

        A request that is rerun after a failover repeats its earlier output. Raises InvalidField if the repeated output differs.
        """
        has_text_left = self._matched < len(self._text)
        may_be_sent = has_text_left or self._tokens_left > 0
        self._tokens_left -= 1
        if may_be_sent and not is_plain_text(token.delta):  # `Resume` has no record of tool calls or reasoning to compare with
            raise _diverged()
        if may_be_sent and self._ids:
            if token.id != self._ids[-1 - self._tokens_left]:
                raise _diverged()
            return None
        if not has_text_left:
            return None if may_be_sent and not token.text else token
        expected = self._text[self._matched : self._matched + len(token.text)]
        if not token.text.startswith(expected):
            raise _diverged()
        self._matched += len(expected)
        rest = token.text[len(expected) :]
        return GeneratedToken(token.id, rest, token.delta) if rest else None

    def check_complete(self) -> None:
        """Check that a request rerun after a failover has reproduced all the text that the client already received. Raises InvalidField."""
        if self._matched < len(self._text) or (self._ids and self._tokens_left > 0):
            raise _diverged()


def _diverged() -> InvalidField:
    return InvalidField(
        "generated.text", "cannot be resumed: the model server produced different output when the request was rerun; send it again"
    )
