"""The file locks that every model process inherits, so that they outlast a killed worker until its models' memory is free."""

from typing import Final

INHERITED_LOCKS: Final[set[int]] = set()
"""Their file descriptors. Like descriptors themselves, they belong to the whole process."""
