"""Compiles the pure cores to C with mypyc, for a wheel that was asked for with HATCH_BUILD_HOOK_ENABLE_CUSTOM=1 (`make compiled`).

The build backend loads this file as its hook, and the hook runs it once more as a program, in a folder where all source roots are one. Each
compiled module lies in the wheel beside its source, before which Python prefers it. MYPYC_OPT_LEVEL is the C compiler's level: 0 takes a
fifth of the time, for code that is to be tried and not measured.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from fnmatch import fnmatch
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from mypyc.build import mypycify
from setuptools import setup

GROUP = "roost"  # all modules are one library, within which calls are direct; it is named after this
# Nobody reads warnings of generated code, and to look for them takes two thirds of the time. Calls go straight to what they call.
FLAGS = ("-w", "-Wno-all", "-fvisibility=hidden", "-fno-plt")
SKIPPED = shutil.ignore_patterns("__pycache__", "v1")  # no core knows the wire, and its types need packages that are not here


class CompiledCores(BuildHookInterface):  # type: ignore[type-arg]  # the backend's own configuration
    """State: the folder in which it compiles, until the wheel is written."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, object]) -> None:
        """Adds to the wheel what the modules listed in pyproject.toml become. An editable installation stays as it is."""
        if version == "editable":
            return
        self._folder = tempfile.TemporaryDirectory(prefix="roost-cores-")
        folder = Path(self._folder.name)
        for package in self.build_config.packages:
            shutil.copytree(Path(self.root, package), folder / "roost", dirs_exist_ok=True, ignore=SKIPPED)
        modules = matching_modules(folder, self.config["modules"], self.config["except"])
        subprocess.run([sys.executable, Path(__file__).resolve(), *modules], cwd=folder, check=True)
        libraries = [*folder.glob("*.so"), *(folder / "roost").rglob("*.so")]
        build_data["force_include"] = {str(path): path.relative_to(folder).as_posix() for path in libraries}
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, version: str, build_data: dict[str, object], artifact_path: str) -> None:
        del build_data, artifact_path
        if version != "editable":
            self._folder.cleanup()


def matching_modules(folder: Path, globs: list[str], exceptions: list[str]) -> list[str]:
    """Return the paths, relative to `folder`, of the modules below its roost/ that match a glob and no exception."""
    paths = {path.relative_to(folder).as_posix() for glob in globs for path in (folder / "roost").glob(glob)}
    return sorted(path for path in paths if not any(fnmatch(path, exception) for exception in exceptions))


def compile_here(modules: list[str]) -> None:
    """Puts a library beside each module, named by its path from here."""
    from spell_out import spelled_out  # noqa: PLC0415  # beside this program, where the backend would not look

    for path in map(Path, modules):
        path.write_text(spelled_out(path.read_text(encoding="utf-8")), encoding="utf-8")
    os.environ["MYPYPATH"] = "."
    options = ["--explicit-package-bases", "--follow-imports=silent", "--ignore-missing-imports"]
    extensions = mypycify([*options, *modules], group_name=GROUP, opt_level=os.environ.get("MYPYC_OPT_LEVEL", "2"), debug_level="0")
    for each in extensions:
        each.extra_compile_args = [*each.extra_compile_args, *FLAGS]
    setup(name="roost-cores", packages=[], ext_modules=extensions, script_args=["build_ext", "--inplace"])


if __name__ == "__main__":
    compile_here(sys.argv[1:])
