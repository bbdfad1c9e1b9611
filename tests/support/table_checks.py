"""Check that a table of the `roost` command loses nothing in a narrow terminal."""

import io
from collections import Counter

from rich.cells import cell_len
from rich.console import Console

WIDTHS = (60, 80, 120)


def rendered(renderable, width):
    Console(file=(output := io.StringIO()), width=width).print(renderable, crop=False)
    assert max(map(cell_len, output.getvalue().splitlines())) <= width, output.getvalue()
    return output.getvalue()


def assert_whole(table):
    """Every word is there in one piece, unless its column is optional and named as hidden, or it is wider than the terminal."""
    assert table.rows
    for width in WIDTHS:
        text, _, note = rendered(table, width).partition("hidden to fit")
        hidden = [name for name in " ".join(note.partition(":")[2].split()).split(", ") if name]
        assert set(hidden) <= set(table.optional)
        shown = table.without(*hidden)
        words = [word for row in shown.rows for cell in row.cells for word in cell.plain.split()] + " ".join(shown.columns).split()
        assert not Counter(word for word in words if cell_len(word) <= width) - Counter(text.split()), text
        assert all(word in "".join(text.split()) for word in words), text
