"""Count the GPUs that llama.cpp has in this process. Runs in the model's process."""

import ctypes
import sys

import xllamacpp


def count_gpus(*, with_unified: bool) -> int:
    """Return the number of GPUs with memory of their own, and `with_unified` also those that share the host's."""
    kinds, types = xllamacpp.ggml_backend_dev_type, _device_types()
    discrete = types.count(int(kinds.GGML_BACKEND_DEVICE_TYPE_GPU))
    if with_unified:
        return discrete + types.count(int(kinds.GGML_BACKEND_DEVICE_TYPE_IGPU))
    return 0 if sys.platform == "darwin" else discrete


def _device_types() -> list[int]:
    """Ask ggml directly, because `get_device_info` also reads each GPU's memory, which creates a context there."""
    library = ctypes.CDLL(xllamacpp.xllamacpp.__file__)
    try:
        count, device_at, type_of = library.ggml_backend_dev_count, library.ggml_backend_dev_get, library.ggml_backend_dev_type
    except AttributeError:
        return [int(device["type"]) for device in xllamacpp.get_device_info()]
    count.restype, device_at.restype = ctypes.c_size_t, ctypes.c_void_p
    device_at.argtypes, type_of.argtypes = [ctypes.c_size_t], [ctypes.c_void_p]
    return [type_of(device_at(at)) for at in range(count())]
