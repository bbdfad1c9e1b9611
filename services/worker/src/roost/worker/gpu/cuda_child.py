"""Ask NVIDIA's driver whether a new process can use a GPU. It needs only the standard library.

It prints the driver's error, or nothing if there is a GPU. It exits with NO_DRIVER if the driver's library is not installed.
It takes GPU memory only with the argument OPEN_CONTEXT, which also finds a GPU that is listed but does not work.
"""

import ctypes
import sys
from typing import Final

NO_DRIVER: Final = 3
OPEN_CONTEXT: Final = "open-context"
_OUT_OF_MEMORY: Final = 2  # CUDA_ERROR_OUT_OF_MEMORY
_NO_DEVICE: Final = 100  # CUDA_ERROR_NO_DEVICE
_COMPUTE_MODE: Final = 20  # CU_DEVICE_ATTRIBUTE_COMPUTE_MODE, which is 0 if several processes may use the GPU


def _context_error(driver: ctypes.CDLL, number: int) -> int:
    """Return the error of a new context on a GPU, or 0. It is no error that the GPU is full, or admits one process at a time."""
    device, mode, context = ctypes.c_int(), ctypes.c_int(), ctypes.c_void_p()
    error = driver.cuDeviceGet(ctypes.byref(device), number) or driver.cuDeviceGetAttribute(ctypes.byref(mode), _COMPUTE_MODE, device)
    if error or mode.value:
        return int(error)
    error = driver.cuDevicePrimaryCtxRetain(ctypes.byref(context), device)
    if not error:
        driver.cuDevicePrimaryCtxRelease(device)
    return 0 if error == _OUT_OF_MEMORY else int(error)


def main() -> int:
    """Initialise CUDA, and return the exit code."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return NO_DRIVER
    count, text = ctypes.c_int(), ctypes.c_char_p()
    error = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))
    if OPEN_CONTEXT in sys.argv:
        for number in range(count.value):
            error = error or _context_error(driver, number)
    if error or not count.value:
        driver.cuGetErrorString(error or _NO_DEVICE, ctypes.byref(text))
        message = text.value.decode(errors="replace") if text.value else f"error {error}"
        sys.stdout.write(f"failed to initialize CUDA: {message}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
