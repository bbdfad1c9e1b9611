"""AMD GPUs without a GPU build of llama.cpp.

The driver's files are stand-ins, modelled on Linux's kfd_topology.c, kfd_process.c, amdgpu_xcp.c and amdgpu_pm.c.
"""

import pytest
from gpu_worker import CARD, gpu_worker, pool, preset, seen_by
from stand_in_gpus import MB

from roost.worker.gpu.amdgpu import AmdgpuReader
from roost.worker.gpu.devices import GpuSample, GpuUnreadable
from roost.worker.gpu.discovery import find_gpus

USUAL_FILES = {"mem_info_vram_total", "mem_info_vram_used", "gpu_busy_percent"}
ALL_FILES = USUAL_FILES | {"mem_busy_percent"}
# gfx_target_version, device_id, the size of the node's memory bank, and the files of its device
RADEON = (110000, 0x744C, CARD, ALL_FILES)
CHIPS = {
    "integrated": (110003, 0x15BF, CARD, USUAL_FILES),
    "Vega 10": (90000, 0x687F, CARD, USUAL_FILES),
    "MI300A": (90402, 0x74A0, CARD, ALL_FILES),
    "MI300A partition": (90402, 0x74A0, CARD // 2, set()),
    "MI300X": (90402, 0x74A1, CARD - MB, ALL_FILES),
    "first partition": (90402, 0x74A1, CARD // 2, ALL_FILES),
    "later partition": (90402, 0x74A1, CARD // 2, set()),
}


@pytest.fixture
def install_amd(tmp_path, monkeypatch):
    """A function that lays out one topology node per kind, and returns the GPUs' folders.

    The device of node N has N * 10 MB in use. 2 processes have allocated N * 3 MB on the node.
    """
    root = tmp_path / "root"
    monkeypatch.setattr("roost.worker.gpu.amdgpu.ROOT", root)
    monkeypatch.setattr("roost.worker.gpu.discovery.has_llama_cpp", lambda: False)

    def write(path, text=""):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")

    def install(*kinds):
        write(root / "dev/kfd")
        folders = {}
        for node, kind in enumerate(kinds):
            topology = root / f"sys/class/kfd/kfd/topology/nodes/{node}"
            if kind == "cpu":
                write(topology / "properties", "simd_count 0\ndrm_render_minor 0")
                continue
            target, device_id, bank_bytes, files = CHIPS.get(kind, RADEON)
            properties = {"simd_count": 192, "gfx_target_version": target, "device_id": device_id, "drm_render_minor": 128 + node}
            properties["unique_id"] = 0 if kind == "anonymous" else 0xABC0 if "partition" in kind else 0xABC0 + node
            write(topology / "properties", "\n".join(f"{name} {value}" for name, value in properties.items()))
            write(topology / "gpu_id", 5000 + node)
            write(topology / "mem_banks/0/properties", f"heap_type 1\nsize_in_bytes {bank_bytes}")
            for pid, megabytes in ((100, 1), (200 + node, 2)):
                write(root / f"sys/class/kfd/kfd/proc/{pid}/vram_{5000 + node}", node * megabytes * MB)
            folder = folders[node] = root / f"sys/class/drm/renderD{128 + node}/device"
            values = {"mem_info_vram_total": CARD, "mem_info_vram_used": node * 10 * MB, "gpu_busy_percent": 25, "mem_busy_percent": 0}
            for name in files:
                write(folder / name, values[name])
            if kind != "another container's":
                write(root / f"dev/dri/renderD{128 + node}")
        return folders

    return install


@pytest.mark.parametrize(
    ("kinds", "environment", "nodes_by_id"),
    [
        (["cpu", "gpu", "gpu"], {}, {"0": 1, "1": 2}),
        (["cpu", "anonymous", "anonymous"], {}, {"0": 1, "1": 2}),
        (["cpu", "integrated", "gpu"], {}, {"1": 2}),
        (["cpu", "integrated"], {}, {}),
        (["cpu", "Vega 10", "MI300X"], {}, {"0": 1, "1": 2}),
        (["cpu", "MI300A", "MI300A partition"], {}, {}),
        (["cpu", "another container's", "gpu"], {}, {"0": 2}),
        ([*["cpu"] * 9, "gpu", "gpu"], {}, {"0": 9, "1": 10}),
        (["cpu", "gpu", "gpu"], {"HIP_VISIBLE_DEVICES": "1"}, {"1": 2}),
        (["cpu", "gpu", "gpu"], {"CUDA_VISIBLE_DEVICES": "1"}, {"1": 2}),
        (["cpu", "gpu", "gpu"], {"HIP_VISIBLE_DEVICES": "-1"}, {}),
        (["cpu", "gpu", "gpu"], {"ROCR_VISIBLE_DEVICES": "GPU-000000000000abc2"}, {"0": 2}),
        (["cpu", "gpu", "gpu", "gpu"], {"ROCR_VISIBLE_DEVICES": "2,0", "HIP_VISIBLE_DEVICES": "1"}, {"1": 1}),
    ],
)
async def test_gpus_are_numbered_as_hip_numbers_them(install_amd, kinds, environment, nodes_by_id):
    install_amd(*kinds)
    reader = AmdgpuReader(environment)
    samples = dict(zip((card.id for card in reader.cards), await reader.read(), strict=True))
    await reader.close()
    assert samples == {gpu_id: GpuSample(node * 10 * MB, 0.25) for gpu_id, node in nodes_by_id.items()}


@pytest.mark.parametrize("first", ["first partition", "another container's"])
async def test_each_partition_has_its_own_size_and_usage(install_amd, first):
    install_amd("cpu", first, "later partition", "MI300X")
    reader = AmdgpuReader({})
    found = list(zip((card.total_bytes for card in reader.cards), await reader.read(), strict=True))
    await reader.close()
    expected = [(CARD // 2, GpuSample(3 * MB)), (CARD // 2, GpuSample(6 * MB)), (CARD, GpuSample(30 * MB, 0.25))]
    assert found == (expected if first == "first partition" else expected[1:])


async def test_only_unreadable_memory_makes_a_gpu_unreadable(install_amd):
    folder = install_amd("cpu", "gpu")[1]
    reader = AmdgpuReader({})
    (folder / "gpu_busy_percent").unlink()
    assert await reader.read() == [GpuSample(10 * MB)]
    (folder / "mem_info_vram_used").unlink()
    with pytest.raises(GpuUnreadable):
        await reader.read()
    await reader.close()


@pytest.mark.slow
async def test_vllm_is_confined_to_an_amd_gpu_and_to_its_size(tmp_path, install_amd):
    install_amd("cpu", "integrated", "gpu")
    async with gpu_worker(tmp_path, preset("a", tmp_path, "vllm", 'size = "50MB"')) as running:
        seen = await seen_by(running, "a")
        assert pool(running, 0).name == "gpu1"
        assert pool(running, 0).used_bytes >= 50 * MB
    assert seen["env"]["HIP_VISIBLE_DEVICES"] == seen["env"]["CUDA_VISIBLE_DEVICES"] == "1"
    assert 0.4 <= float(seen["argv"][seen["argv"].index("--gpu-memory-utilization") + 1]) <= 0.5


async def test_leftover_nvidia_libraries_cause_no_warning_beside_an_amd_gpu(install_amd, install_gpus):
    install_amd("cpu", "radeon")
    install_gpus(llama_cpp=False).lose("", nvml_init=9)
    found = await find_gpus({})
    await found.reader.close()
    assert (found.status.state, found.problem) == ("ready", "")
