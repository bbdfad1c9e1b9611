"""Find the cgroups that limit this process, as in a container, a systemd unit or a Slurm job."""

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

_OCTAL_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


def cgroup_folders(controller: str, root: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and of each visible ancestor, for cgroup v1 and v2. `root` holds /proc and /sys."""
    yield from (root / "sys/fs/cgroup", root / "sys/fs/cgroup" / controller)  # for sandboxes without /proc/self/cgroup
    groups: dict[str, PurePosixPath] = {}  # by controller; v2 has the empty name
    for line in read_text(root / "proc/self/cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        groups.update(dict.fromkeys(controllers.split(","), PurePosixPath(path)))
    for name, mounted_group, mount_point in _mounts(controller, root):
        group = groups.get(name, mounted_group)
        relative = group.relative_to(mounted_group) if group.is_relative_to(mounted_group) else PurePosixPath()
        yield from (mount_point / level for level in (relative, *relative.parents))


def _mounts(controller: str, root: Path) -> Iterator[tuple[str, PurePosixPath, Path]]:
    """Yield the name, the mounted cgroup and the mount point of each hierarchy that can have `controller`; see proc_pid_mountinfo(5)."""
    for line in read_text(root / "proc/self/mountinfo").splitlines():
        before, _, after = line.partition(" - ")
        match [_OCTAL_ESCAPE.sub(lambda found: chr(int(found[1], 8)), field) for field in before.split()[3:5]] + after.split():
            case [group, mount_point, "cgroup2", *_]:
                yield "", PurePosixPath(group), root / mount_point.lstrip("/")
            case [group, mount_point, "cgroup", _, options] if controller in options.split(","):
                yield controller, PurePosixPath(group), root / mount_point.lstrip("/")


def read_text(path: Path) -> str:
    """Return the text of a file under /proc or /sys, or "" if it cannot be read."""
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""
