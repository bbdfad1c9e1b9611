"""Counts in messages."""


def count_text(count: int, noun: str) -> str:
    """Format a count with a noun whose plural ends in "s"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"
