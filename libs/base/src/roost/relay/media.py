"""Shorten the pictures and recordings in a prompt's JSON text, so that its length and prefixes are a fair measure of its tokens. No IO."""

import re
import zlib
from typing import Final

MEDIA_BYTES: Final = 2048  # stand for one file: about 500 tokens of text, which is what a picture takes

_STEP: Final = MEDIA_BYTES // 2  # a longer string covers one whole step
_SAMPLED_BYTES: Final = 16_384  # of a file, for its checksum; a false match costs only a prefill
_MAX_STRINGS: Final = 1024  # per prompt, to bound the time that a request can take
# Every _STRIDE-th byte is enough to show that most texts have no run of MEDIA_BYTES without a space.
_STRIDE: Final = 23
_ONLY_SPACES: Final = bytes(byte == ord(" ") for byte in range(256))
_WITHOUT_SPACES: Final = bytes(MEDIA_BYTES // _STRIDE)
# What precedes base64 data in the APIs of OpenAI, Anthropic and model servers, up to the string's opening quote.
_MEDIA_KEY: Final = re.compile(rb'"(?:\w{0,24}_)?(?:data|url|images?|audio|video|file|mask|b64_json|base64)"\s{0,16}:[\s\[]{0,64}"$')
_NEXT_IN_LIST: Final = re.compile(rb'"\s{0,16},\s{0,64}"')


def with_short_media(prompt: bytes) -> bytes:
    """Replace each long base64 string that holds media by MEDIA_BYTES that depend on its content."""
    if _WITHOUT_SPACES not in prompt[::_STRIDE].translate(_ONLY_SPACES):
        return prompt
    parts: list[bytes] = []
    kept_from = at = 0
    for _ in range(_MAX_STRINGS):
        while at + _STEP <= len(prompt) and (prompt.find(b" ", at, at + _STEP) >= 0 or prompt.find(b'"', at, at + _STEP) >= 0):
            at += _STEP
        if at + _STEP > len(prompt) or (end := prompt.find(b'"', at)) < 0:
            break
        start, at = prompt.rfind(b'"', 0, at) + 1, end
        follows_media = bool(parts) and _NEXT_IN_LIST.fullmatch(prompt, kept_from, start)
        is_media = prompt.startswith(b"data:", start) or _MEDIA_KEY.search(prompt, max(0, start - 128), start) or follows_media
        if is_media and end - start > MEDIA_BYTES and prompt.find(b" ", start, end) < 0:
            digest = b"%08x%08x" % (zlib.crc32(prompt[start : end : 1 + (end - start) // _SAMPLED_BYTES]), end - start)
            parts += [prompt[kept_from:start], digest * (MEDIA_BYTES // len(digest))]
            kept_from = end
    return b"".join([*parts, prompt[kept_from:]]) if parts else prompt
