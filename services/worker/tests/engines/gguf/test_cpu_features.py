"""The CPU features in an engine fingerprint."""

import platform
from pathlib import Path

from roost.worker.engines.gguf.cpu_features import cpu_fingerprint


def written(folder: Path, text: str) -> Path:
    path = folder / "cpuinfo"
    path.write_text(text)
    return path


def test_only_vector_instructions_affect_the_fingerprint(tmp_path: Path) -> None:
    first = cpu_fingerprint(written(tmp_path, "model name : A\nflags\t\t: fpu avx avx2 fma f16c hypervisor\n"))
    assert first == cpu_fingerprint(written(tmp_path, "model name : B\nflags\t\t: f16c fma avx2 avx sse2\n"))
    assert first != cpu_fingerprint(written(tmp_path, "flags\t\t: fpu avx avx2 fma f16c avx512f\n"))
    assert first.startswith(f"{platform.machine()}-")


def test_arm_features_are_read_from_their_own_field(tmp_path: Path) -> None:
    plain = cpu_fingerprint(written(tmp_path, "Features\t: fp asimd asimddp\n"))
    assert plain != cpu_fingerprint(written(tmp_path, "Features\t: fp asimd asimddp sve i8mm\n"))


def test_without_listed_features_only_the_architecture_is_used(tmp_path: Path) -> None:
    assert cpu_fingerprint(tmp_path / "missing") == platform.machine()
    assert cpu_fingerprint(written(tmp_path, "nothing of the kind\n")) == platform.machine()
