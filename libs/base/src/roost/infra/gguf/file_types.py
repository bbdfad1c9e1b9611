"""Name the quantization that a GGUF file states."""

from pathlib import Path
from typing import Final

from roost.infra.gguf.header import BadGguf, read_header

# llama.cpp's `llama_ftype`, by number. A dash stands for a type that it has dropped.
_NAMES: Final = (
    *("F32", "F16", "Q4_0", "Q4_1", "-", "-", "-", "Q8_0", "Q5_0", "Q5_1"),
    *("Q2_K", "Q3_K_S", "Q3_K_M", "Q3_K_L", "Q4_K_S", "Q4_K_M", "Q5_K_S", "Q5_K_M", "Q6_K", "IQ2_XXS"),
    *("IQ2_XS", "Q2_K_S", "IQ3_XS", "IQ3_XXS", "IQ1_S", "IQ4_NL", "IQ3_S", "IQ3_M", "IQ2_S", "IQ2_M"),
    *("IQ4_XS", "IQ1_M", "BF16", "-", "-", "-", "TQ1_0", "TQ2_0", "MXFP4_MOE", "NVFP4", "Q1_0"),
)


def stated_quantization(path: Path) -> str:
    """Return a name such as "Q4_K_M", or "" if the file states none that is known, or cannot be read. Blocks."""
    try:
        number = read_header(path).metadata.get("general.file_type")
    except BadGguf, OSError:
        return ""
    return _NAMES[number].strip("-") if isinstance(number, int) and 0 <= number < len(_NAMES) else ""
