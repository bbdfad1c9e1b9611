import os

import pytest

from roost.infra.process.cpu_limit import model_threads, usable_cores

V2 = {"proc/self/cgroup": "0::/a/b\n", "proc/self/mountinfo": "1 1 0:1 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n"}
V1 = {"proc/self/cgroup": "3:cpu,cpuacct:/job\n", "proc/self/mountinfo": "1 1 0:1 / /cg/cpu rw - cgroup cgroup rw,cpu,cpuacct\n"}
SMT = {f"sys/devices/system/cpu/cpu{n}/topology/thread_siblings_list": f"{n % 8},{n % 8 + 8}\n" for n in range(16)}


@pytest.mark.parametrize(
    ("files", "cpus", "cores"),
    [
        ({}, range(6), 6),
        (SMT, range(16), 8),
        (SMT, [0, 8, 1], 2),
        ({"sys/devices/cpu_atom/cpus": "4-9,11\n"}, range(12), 5),
        ({"sys/devices/cpu_atom/cpus": "4-11\n"}, range(4, 8), 4),
        (SMT | V2 | {"sys/fs/cgroup/a/b/cpu.max": "max 100000\n"}, range(16), 8),
        (SMT | V2 | {"sys/fs/cgroup/a/b/cpu.max": "max 100000\n", "sys/fs/cgroup/a/cpu.max": "350000 100000\n"}, range(16), 3),
        (SMT | V2 | {"sys/fs/cgroup/a/b/cpu.max": "50000 100000\n"}, range(16), 1),
        (SMT | V2 | {"sys/fs/cgroup/a/b/cpu.max": "1200000 100000\n"}, range(16), 8),
        (V1 | {"cg/cpu/job/cpu.cfs_quota_us": "200000\n", "cg/cpu/job/cpu.cfs_period_us": "100000\n"}, range(16), 2),
        (V1 | {"cg/cpu/job/cpu.cfs_quota_us": "-1\n", "cg/cpu/job/cpu.cfs_period_us": "100000\n"}, range(16), 16),
    ],
)
def test_usable_cores_are_the_fast_physical_ones_within_affinity_and_quota(tmp_path, files, cpus, cores):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path, cpus) == cores


def test_local_workers_divide_the_cores_and_each_gets_at_least_one():
    assert 1 <= model_threads() == usable_cores() <= os.cpu_count()
    assert model_threads(2) == max(1, usable_cores() // 2)
    assert model_threads(10_000) == 1
