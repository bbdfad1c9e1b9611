"""Count the tokens that the bundled llama.cpp really computes, and slow it to a pace. Linux only: a library is preloaded into it."""

import mmap
import subprocess
import sys

import pytest

needs_meter = pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")
_SOURCE = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>
static long added;
static void *original(void *caller, const char *name) {
    Dl_info library;
    dladdr(caller, &library);
    return dlsym(dlopen(library.dli_fname, RTLD_NOW | RTLD_NOLOAD), name);
}
int llama_batch_ext_add_token(void *batch, int sequence, int token) {
    static int (*real)(void *, int, int);
    if (!real) real = original(__builtin_return_address(0), __func__);
    added++;
    return real(batch, sequence, token);
}
int llama_process(void *context, int type, void *batch) {
    static int (*real)(void *, int, void *);
    static long *shared;
    if (!real) real = original(__builtin_return_address(0), __func__);
    if (!shared) shared = mmap(0, 16, PROT_READ | PROT_WRITE, MAP_SHARED, open(COUNTERS, O_RDWR), 0);
    long tokens = added;
    added = 0;
    int failure = real(context, type, batch);
    if (!failure) __sync_fetch_and_add(shared, tokens);
    if (shared[1]) usleep(shared[1]);
    return failure;
}
"""


class LlamaMeter:
    """Measures all the servers that start with `environment`."""

    def __init__(self, folder):
        counters, library = folder / "meter", folder / "meter.so"
        counters.write_bytes(bytes(16))
        command = ["cc", "-shared", "-fPIC", f'-DCOUNTERS="{counters}"', "-o", library, "-xc", "-", "-ldl"]
        subprocess.run(command, input=_SOURCE, text=True, check=True)
        with counters.open("r+b") as file:
            self._shared = memoryview(mmap.mmap(file.fileno(), 16)).cast("q")
        self.environment = {"LD_PRELOAD": str(library)}

    @property
    def tokens(self):
        return self._shared[0]

    def set_pace(self, batch_s):
        """Add this much time to each batch."""
        self._shared[1] = round(batch_s * 1e6)
