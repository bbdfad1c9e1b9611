"""Have llama.cpp work out a load's memory without allocating it, as its own fitting does. Runs in the model's process.

xllamacpp exports that function but does not bind it, so it is called by its C++ name. That relies on the layout of the result, so before
adding a version to VERSIONS, compare `common_device_memory_data` in its common/fit.h with `_DeviceData`. Any other version reports nothing.
"""

import ctypes
import os
import sys
from collections.abc import Callable
from typing import Any, Final, NoReturn

import xllamacpp

VERSIONS: Final = ("2026.10.11549",)
DRAFTED_TOKENS: Final = 64  # at most, that speculative decoding checks at a time
_ERROR_LEVEL: Final = 4  # of ggml's log
_MARK: Final = 0x5EED5EED
_MEASURE: Final = "_Z29common_get_device_memory_dataPKcPK18llama_model_paramsPK20llama_context_paramsR{}_14ggml_log_level"
_MEASURE_NAMES: Final = (  # with libstdc++ and with libc++
    _MEASURE.format("St6vectorIP19ggml_backend_deviceSaIS9_EERjSD_SD"),
    _MEASURE.format("NSt3__16vectorIP19ggml_backend_deviceNS7_9allocatorISA_EEEERjSF_SF"),
)


class _Settings(ctypes.Structure):
    """Space for llama_model_params or llama_context_params, which are only passed on."""

    _fields_ = (("words", ctypes.c_uint64 * 256),)


class _Vector(ctypes.Structure):
    _fields_ = (("begin", ctypes.c_void_p), ("end", ctypes.c_void_p), ("limit", ctypes.c_void_p))


class _DeviceData(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_uint64) for name in ("total", "free", "model", "context", "compute"))


def _log_errors(level: int, text: bytes, _data: object) -> None:
    if level == _ERROR_LEVEL:
        os.write(2, text)


_LOGGER: Final = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)(_log_errors)


def measure(parameters: xllamacpp.CommonParams, on_failure: Callable[[], NoReturn], *, is_speculative: bool) -> list[tuple[int, int, int]]:
    """Return the bytes of the weights, KV cache and buffers on each GPU and then in RAM, or [] if this build cannot tell.

    It changes `parameters`. `on_failure` is called if llama.cpp cannot load the model, since Python cannot catch that exception.
    """
    if xllamacpp.__version__.partition("+")[0] not in VERSIONS:
        return []
    library = ctypes.CDLL(xllamacpp.xllamacpp.__file__)
    try:
        model_settings = _function(library, _Settings, "_Z28common_model_params_to_llamaR13common_params")
        context_settings = _function(library, _Settings, "_Z30common_context_params_to_llamaRK13common_params")
        device_data = _function(library, _Vector, *_MEASURE_NAMES)
        set_terminate = _function(library, ctypes.c_void_p, "_ZSt13set_terminatePFvvE")
        address = _address_of(parameters)
    except AttributeError, ValueError:
        return []
    per_slot = 1 + (DRAFTED_TOKENS if is_speculative else 0)  # the server sets these limits in the same way
    if parameters.embedding:
        parameters.n_outputs_max, parameters.n_outputs_max_per_seq = parameters.n_batch, 1
    else:
        parameters.n_outputs_max, parameters.n_outputs_max_per_seq = min(parameters.n_batch, parameters.n_parallel * per_slot), per_slot
    library.llama_log_set(_LOGGER, None)  # the server sets its own logger
    library.llama_backend_init()
    handler = ctypes.CFUNCTYPE(None)(on_failure)
    previous_handler = set_terminate(handler)
    outputs = [ctypes.byref(each) for each in (_Vector(), ctypes.c_uint32(), ctypes.c_uint32(), ctypes.c_uint32())]
    settings = [ctypes.byref(model_settings(address)), ctypes.byref(context_settings(address))]
    found = device_data(parameters.model.path.encode(), *settings, *outputs, _ERROR_LEVEL)
    set_terminate(ctypes.c_void_p(previous_handler))
    devices = (_DeviceData * ((found.end - found.begin) // ctypes.sizeof(_DeviceData))).from_address(found.begin)
    return [(each.model, each.context, each.compute) for each in devices]


def _function(library: ctypes.CDLL, result: type, *names: str) -> Any:
    """Return the function with one of these names. Raises AttributeError."""
    function = library[next((name for name in names if hasattr(library, name)), names[0])]
    function.restype = result
    return function


def _address_of(parameters: xllamacpp.CommonParams) -> ctypes.c_void_p:
    """Return the address of the C++ structure inside a Python object, found by marking its first field. Raises ValueError."""
    parameters.n_predict = _MARK
    return ctypes.c_void_p(id(parameters) + ctypes.string_at(id(parameters), 64).index(_MARK.to_bytes(4, sys.byteorder)))
