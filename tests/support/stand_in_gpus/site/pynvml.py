"""A stand-in for the part of nvidia-ml-py that Roost uses. Like NVML, it ignores CUDA_VISIBLE_DEVICES.

A handle is (GPU, MIG instance or None). GPU N reports a utilisation of 10 * (N + 1) per cent.
"""

import runpy
from pathlib import Path
from types import SimpleNamespace

_LEDGER = runpy.run_path(str(Path(__file__).parent.parent / "ledger.py"))
_gpus = _LEDGER["Ledger"]()

NVML_ERROR_NOT_SUPPORTED = 3
NVML_ERROR_NO_PERMISSION = 4
NVML_ERROR_NOT_FOUND = 6
NVML_ERROR_LIBRARY_NOT_FOUND = 12
NVML_ERROR_GPU_IS_LOST = 15
_MESSAGES = {
    4: "Insufficient Permissions",
    9: "Driver Not Loaded",
    15: "GPU is lost",
    17: "The operating system has blocked the request.",
    18: "RM has detected an NVML/RM version mismatch.",
    999: "Unknown Error",
}


class NVMLError(Exception):
    def __init__(self, value):
        super().__init__(_MESSAGES.get(value, f"NVML error {value}"))
        self.value = value


def _cards_of(handle):
    gpu, instance = handle
    return [at for at, card in enumerate(_gpus.cards) if card["gpu"] == gpu and instance in (None, card["instance"])]


def _is_divided(handle):
    return _gpus.cards[_cards_of(handle)[0]]["instance"] is not None


def nvmlInit():
    if _gpus.settings["vendor"] != "CUDA":
        raise NVMLError(NVML_ERROR_LIBRARY_NOT_FOUND)
    if (loss := _gpus.loss) and loss["nvml_init"]:
        raise NVMLError(loss["nvml_init"])


def _check_responds(handle):
    if (loss := _gpus.loss) and loss["nvml_card"] and set(_cards_of(handle)) & set(loss["cards"]):
        raise NVMLError(loss["nvml_card"])


def nvmlShutdown():
    pass


def nvmlDeviceGetCount():
    return len({card["gpu"] for card in _gpus.cards})


def nvmlDeviceGetHandleByIndex(index):
    _check_responds((index, None))
    return index, None


def nvmlDeviceGetUUID(handle):
    return _gpus.cards[_cards_of(handle)[0]]["gpu_uuid" if handle[1] is None else "uuid"]


def nvmlDeviceGetName(handle):
    return "Stand-in GPU" if handle[1] is None else "Stand-in GPU MIG"


def nvmlDeviceGetMigMode(handle):
    if not _is_divided(handle):
        raise NVMLError(NVML_ERROR_NOT_SUPPORTED)
    return [1, 1]


def nvmlDeviceGetMaxMigDeviceCount(_):
    return 7


def nvmlDeviceGetMigDeviceHandleByIndex(handle, index):
    if not _cards_of((handle[0], index)):
        raise NVMLError(NVML_ERROR_NOT_FOUND)
    return handle[0], index


def nvmlDeviceGetMemoryInfo(handle):
    _check_responds(handle)
    if (_gpus.folder / "unreadable").exists():
        raise NVMLError(NVML_ERROR_GPU_IS_LOST)
    total, used = sum(_gpus.cards[card]["total"] for card in _cards_of(handle)), sum(map(_gpus.used, _cards_of(handle)))
    if not total:  # a card of 0 bytes stands for one that shares the host's memory
        raise NVMLError(NVML_ERROR_NOT_SUPPORTED)
    return SimpleNamespace(total=total, used=used, free=total - used)


def nvmlDeviceGetUtilizationRates(handle):
    if _is_divided(handle):
        raise NVMLError(NVML_ERROR_NOT_SUPPORTED)
    return SimpleNamespace(gpu=10 * (handle[0] + 1), memory=0)


def nvmlDeviceGetComputeRunningProcesses(handle):
    hides = _gpus.settings["hides_pids"]
    cards, offset = [] if hides is True else _cards_of(handle), 2**22 if hides == "host" else 0  # above any id that Linux gives
    return [SimpleNamespace(pid=pid + offset, usedGpuMemory=size) for card in cards for pid, size in _gpus.holders(card).items()]


def nvmlSystemGetDriverVersion():
    return f"stand-in for CUDA {nvmlSystemGetCudaDriverVersion()}"


def nvmlSystemGetCudaDriverVersion():
    return _gpus.settings.get("cuda_version", 12080)


def nvmlDeviceGetCudaComputeCapability(_):
    return _gpus.settings.get("capability", (8, 9))
