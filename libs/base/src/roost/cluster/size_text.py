"""Format byte sizes for people. Separate from their parser, because errors use it and the parser raises errors."""


def format_size(size_bytes: int) -> str:
    """Format a size in powers of 1000 with 3 significant digits: "253 MB", "13.5 GB", "512 B"."""
    amount, unit = float(size_bytes), "B"
    for larger in ("kB", "MB", "GB", "TB", "PB"):
        if abs(amount) < 999.5:
            break
        amount, unit = amount / 1000, larger
    if unit == "B" or abs(amount) >= 99.95:
        decimals = 0
    elif abs(amount) >= 9.995:
        decimals = 1
    else:
        decimals = 2
    return f"{amount:.{decimals}f} {unit}"


def format_sizes(first_bytes: int, second_bytes: int) -> tuple[str, str]:
    """Format two sizes for a comparison. Sizes that would look the same are given in bytes."""
    first, second = format_size(first_bytes), format_size(second_bytes)
    if first == second:
        return f"{first_bytes:,} bytes", f"{second_bytes:,} bytes"
    return first, second
