"""Convert a chat's WebP pictures to PNG. llama.cpp reads WebP only through ffmpeg, which few machines have. Blocks."""

from __future__ import annotations

import base64
import io
from collections.abc import Mapping
from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.values import table

WEBP_START: Final = b"UklGR"  # "RIFF" in base64
MAX_PIXELS: Final = 8192 * 8192  # of one picture
MAX_PNG_BYTES: Final = 200_000_000  # of a request's converted pictures


def png_fields(messages: object) -> Mapping[str, object]:
    """Return the request's field `messages` with PNG for each WebP picture, or {} if it has none. Raises InvalidField."""
    total_bytes = 0
    for at, message in enumerate(_items(messages)):
        for part in _items(table(message).get("content")):
            picture = table(part).get("image_url")
            if not isinstance(picture, dict) or (webp := _webp_in(picture.get("url"))) is None:
                continue
            png = _as_png(webp, f"messages[{at}].content")
            total_bytes += len(png)
            if total_bytes > MAX_PNG_BYTES:
                raise InvalidField("messages", f"have WebP pictures that take over {MAX_PNG_BYTES} bytes as PNG; send fewer, or JPEG")
            picture["url"] = f"data:image/png;base64,{base64.b64encode(png).decode()}"
    return {"messages": messages} if total_bytes else {}


def _items(value: object) -> list[object]:
    return value if isinstance(value, list) else []


def _webp_in(url: object) -> bytes | None:
    """Return the picture of a data URL if it is WebP, whatever type the URL states."""
    if not isinstance(url, str) or not url.startswith("data:"):
        return None
    encoded = url.partition(",")[2]
    try:
        return base64.b64decode(encoded) if encoded.startswith(WEBP_START.decode()) else None
    except ValueError:  # the server says what is wrong
        return None


def _as_png(webp: bytes, field: str) -> bytes:
    from PIL import Image  # noqa: PLC0415 - few requests need it

    png = io.BytesIO()
    try:
        with Image.open(io.BytesIO(webp), formats=["WEBP"]) as picture:
            if picture.width * picture.height > MAX_PIXELS:
                raise InvalidField(field, f"has a WebP picture of more than {MAX_PIXELS} pixels; scale it down")
            picture.save(png, "PNG", compress_level=1)
    except (OSError, EOFError, Image.DecompressionBombError) as error:
        raise InvalidField(field, "has a WebP picture that is damaged or too large; send it again, or as PNG or JPEG") from error
    return png.getvalue()
