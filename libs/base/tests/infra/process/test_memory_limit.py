"""The memory limit of the process's cgroup, read from a stand-in for /proc and /sys."""

import pytest

from roost.infra.process import memory_limit
from roost.infra.process.memory_limit import machine_memory_bytes

LIMIT = 50_000_000
V2 = "30 24 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw"
V1 = "31 24 0:27 {} /sys/fs/cgroup/mem\\040ory rw shared:9 - cgroup cgroup rw,memory"
JOB = "/slurm/uid_7/job_42"


def memory_under(root, cgroup, mountinfo, limits):
    files = {"proc/self/cgroup": cgroup, "proc/self/mountinfo": mountinfo} | {
        f"sys/fs/cgroup/{name}": text for name, text in limits.items()
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return machine_memory_bytes(root)


@pytest.mark.parametrize(
    ("cgroup", "mountinfo", "limits"),
    [
        ("0::/", V2, {"memory.max": LIMIT}),
        ("", "", {"memory/memory.limit_in_bytes": LIMIT}),
        ("0::/a.slice/b.service", V2, {"a.slice/memory.max": "max", "a.slice/b.service/memory.max": LIMIT}),
        ("0::/a.slice/b.service", V2, {"a.slice/memory.max": LIMIT, "a.slice/b.service/memory.max": 2 * LIMIT}),
        ("0::/a.slice/b.service", V2, {"a.slice/b.service/memory.high": LIMIT}),
        (f"5:cpu,cpuacct:/\n4:memory:{JOB}/step_0", V1.format("/"), {f"mem ory{JOB}/memory.limit_in_bytes": LIMIT}),
        (f"4:memory:{JOB}/step_0", V1.format(JOB), {"mem ory/step_0/memory.limit_in_bytes": LIMIT}),
    ],
    ids=["container", "sandbox", "systemd unit", "systemd slice", "MemoryHigh", "Slurm job", "subtree mounted"],
)
def test_the_smallest_limit_on_the_way_to_the_root_counts(tmp_path, cgroup, mountinfo, limits):
    assert memory_under(tmp_path, cgroup, mountinfo, limits) == LIMIT


def test_the_limit_of_another_cgroup_does_not_count(tmp_path):
    assert memory_under(tmp_path, "0::/ours", V2, {"theirs/memory.max": LIMIT, "ours/memory.max": "max"}) > LIMIT


@pytest.mark.parametrize(
    ("files", "gigabytes"),
    [
        ({"proc/sys/kernel/osrelease": "6.8.0-45-generic"}, 9.6),
        ({"proc/sys/kernel/osrelease": "6.10.14-linuxkit"}, 14),
        ({"proc/sys/kernel/osrelease": "5.15.167.4-microsoft-standard-WSL2"}, 14),
        ({"sys/class/dmi/id/product_name": "Apple Virtualization Generic Platform"}, 14),
        ({"sys/fs/cgroup/memory/memory.stat": "cache 1\nhierarchical_memory_limit 8000000000"}, 6),
        ({"sys/fs/cgroup/memory/memory.stat": "hierarchical_memory_limit 3000000000"}, 1.8),
        ({"sys/fs/cgroup/memory/memory.stat": "hierarchical_memory_limit 50", "sys/fs/cgroup/memory/memory.limit_in_bytes": "50"}, 9.6),
    ],
    ids=["Linux", "Docker Desktop", "WSL 2", "Colima", "limit on all containers", "small limit", "limit on one container"],
)
def test_containers_share_all_but_a_reserve_only_of_memory_that_is_set_aside_for_them(tmp_path, monkeypatch, files, gigabytes):
    monkeypatch.setattr(memory_limit, "physical_memory_bytes", lambda: 16 * 10**9)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory_limit.shared_memory_bytes(tmp_path) == pytest.approx(gigabytes * 10**9)
