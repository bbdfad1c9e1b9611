"""Find the line of each table and key in a TOML document, which `tomllib` does not report.

`tomllib` decides where each statement ends, so text in multi-line strings, comments and arrays is never mistaken for a header or key.
"""

import tomllib
from collections.abc import Iterator, Mapping
from typing import Final

from roost.cluster.setting_names import setting_name

Path = tuple[str, ...]

MAX_STATEMENT_LINES: Final = 2_000  # bounds the quadratic cost of re-parsing a growing statement


class TomlLines:
    """Maps key paths to line numbers (from 1). The document must be valid TOML."""

    def __init__(self, text: str) -> None:
        self._line_by_path: dict[Path, int] = {}
        header: Path = ()
        for line, statement, tables in _statements(text):
            if statement.lstrip().startswith("["):
                header = _first_path(tables)
                self._remember(header, line)
            else:
                for path in _paths(tables):
                    self._remember(header + path, line)

    def _remember(self, path: Path, line: int) -> None:
        for end in range(1, len(path) + 1):
            self._line_by_path.setdefault(path[:end], line)
            respelt = (setting_name(path[0]), *path[1:2], *map(setting_name, path[2:]))  # the second part is the user's own name
            self._line_by_path.setdefault(respelt[:end], line)

    def line_of(self, path: Path) -> int:
        """Return the line of `path`, else of its nearest enclosing table, else 1."""
        for end in range(len(path), 0, -1):
            if path[:end] in self._line_by_path:
                return self._line_by_path[path[:end]]
        return 1


def _statements(text: str) -> Iterator[tuple[int, str, Mapping[str, object]]]:
    """Yield (line number, text, parsed value) for each TOML table header or assignment. Each ends at the first line where it parses."""
    pending: list[str] = []
    started = 1
    for number, line in enumerate(text.replace("\r\n", "\n").split("\n"), start=1):
        if not pending:
            if not line.strip() or line.lstrip().startswith("#"):
                continue
            started = number
        pending.append(line)
        statement = "\n".join(pending)
        parsed = _parse(statement)
        if parsed is not None:
            yield started, statement, parsed
        if parsed is not None or len(pending) >= MAX_STATEMENT_LINES:
            pending = []


def _parse(statement: str) -> Mapping[str, object] | None:
    try:
        return tomllib.loads(statement)
    except tomllib.TOMLDecodeError:
        return None


def _first_path(tables: Mapping[str, object]) -> Path:
    """Return the key path of a parsed TOML table header. `[a.b]` parses to nested single-key tables, and `[[a]]` to a list of one."""
    path: list[str] = []
    node: object = tables
    while True:
        if isinstance(node, list) and node:
            node = node[0]
        if not isinstance(node, dict) or not node:
            return tuple(path)
        key = next(iter(node))
        path.append(key)
        node = node[key]


def _paths(tables: Mapping[str, object]) -> Iterator[Path]:
    for key, value in tables.items():
        yield (key,)
        if isinstance(value, dict):
            for rest in _paths(value):
                yield (key, *rest)
