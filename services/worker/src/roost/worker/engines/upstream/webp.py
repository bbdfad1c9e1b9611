"""Convert a chat's WebP pictures to PNG. llama.cpp reads WebP only through ffmpeg, which few machines have."""

import asyncio
import base64
import io
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

lazy from PIL import Image  # few requests need it

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import ModelSpec, engine_kind
from roost.cluster.values import array, table

WEBP_START: Final = b"UklGR"  # "RIFF" in base64
MAX_PIXELS: Final = 4096 * 4096  # of one picture; decoding takes about 16 bytes for each
MAX_REQUEST_PIXELS: Final = 200 * 1920 * 1080
MAX_PNG_BYTES: Final = 200_000_000  # of a request's converted pictures
_CONVERTER: Final = ThreadPoolExecutor(1, "webp")  # its memory is outside the models' budget, so it takes one picture at a time


def may_need_png(spec: ModelSpec, body: bytes) -> bool:
    """Return whether a request may have a WebP picture, for a model that may read pictures."""
    return WEBP_START in body and not engine_kind(spec.engine).lacks_pictures(spec)


async def png_fields(messages: object) -> Mapping[str, object]:
    """Return the request's field `messages` with PNG for each WebP picture, or {} if it has none. Raises InvalidField."""
    total_bytes = total_pixels = 0
    for at, message in enumerate(array(messages)):
        for part in array(table(message).get("content")):
            picture = table(part).get("image_url")
            if not isinstance(picture, dict) or (webp := _webp_in(picture.get("url"))) is None:
                continue
            png, pixels = await asyncio.wrap_future(_CONVERTER.submit(_as_png, webp, f"messages[{at}].content"))
            total_bytes += len(png)
            total_pixels += pixels
            if total_bytes > MAX_PNG_BYTES or total_pixels > MAX_REQUEST_PIXELS:
                limits = f"{MAX_REQUEST_PIXELS} pixels, or {MAX_PNG_BYTES} bytes as PNG"
                raise InvalidField("messages", f"have WebP pictures of over {limits}; send fewer, or JPEG")
            picture["url"] = f"data:image/png;base64,{base64.b64encode(png).decode()}"
    return {"messages": messages} if total_bytes else {}


def _webp_in(url: object) -> bytes | None:
    """Return the picture of a data URL if it is WebP, whatever type the URL states."""
    if not isinstance(url, str) or not url.startswith("data:"):
        return None
    encoded = url.partition(",")[2]
    try:
        return base64.b64decode(encoded) if encoded.startswith(WEBP_START.decode()) else None
    except ValueError:  # the server says what is wrong
        return None


def _as_png(webp: bytes, field: str) -> tuple[bytes, int]:
    """Return the picture as PNG, and its number of pixels. Blocks."""
    png = io.BytesIO()
    try:
        with Image.open(io.BytesIO(webp), formats=["WEBP"]) as picture:
            pixels = picture.width * picture.height
            if pixels > MAX_PIXELS:
                raise InvalidField(field, f"has a WebP picture of more than {MAX_PIXELS} pixels; scale it down")
            picture.save(png, "PNG", compress_level=1)
    except (OSError, EOFError, Image.DecompressionBombError) as error:
        raise InvalidField(field, "has a WebP picture that is damaged or too large; send it again, or as PNG or JPEG") from error
    return png.getvalue(), pixels
