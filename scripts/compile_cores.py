"""Compile the pure modules with mypyc when a wheel is built with HATCH_BUILD_HOOK_ENABLE_CUSTOM=1 (`make compiled`).

Hatch loads this file as a build hook. The hook then runs it as a script in a folder that merges all source roots. Each compiled module is
placed next to its source in the wheel, and Python imports it in preference. MYPYC_OPT_LEVEL sets the C optimisation level; 0 builds 5 times
faster but is unsuitable for benchmarks.
"""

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

GROUP = "roost"  # name of the single shared library; calls within it are direct
# Warnings in generated code are useless and take two thirds of the build time. The other flags make calls direct.
FLAGS = ("-w", "-Wno-all", "-Wno-error", "-fvisibility=hidden", "-fno-plt")
SKIPPED = shutil.ignore_patterns("__pycache__", "v1")  # compiled modules do not use the protobuf code, whose type stubs are not installed


class CompiledCores(BuildHookInterface):  # type: ignore[type-arg]  # the type argument is Hatch's own config class
    """The Hatch build hook. It compiles in a temporary folder that lasts until the wheel is written."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, object]) -> None:
        """Compile the modules selected in pyproject.toml and add them to the wheel. Editable installs are skipped."""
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
    """Compile the modules, given as paths relative to the current directory, in place."""
    from spell_out import spelled_out  # noqa: PLC0415  # importable only when this file runs as a script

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
