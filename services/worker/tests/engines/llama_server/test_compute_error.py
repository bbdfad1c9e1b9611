"""After one failed batch, Metal fails all later ones. A preloaded library makes the real llama.cpp's CPU back end do the same."""

import subprocess
import sys

import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import example_cluster, needs
from installed_servers import SEARCH_PATH
from tiny_gguf import write_tiny_gguf

from roost.client import Client
from roost.cluster.errors import EngineFailed
from roost.worker.engines.upstream.errors import is_compute_error

# The process that finds the file FLAG computes as many batches as that has bytes, and then no more.
BREAKER = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/stat.h>
#include <unistd.h>
int ggml_backend_sched_graph_compute_async(void *scheduler, void *graph) {
    static long left = -1;
    struct stat flag;
    Dl_info caller;
    if (stat(FLAG, &flag) == 0 && unlink(FLAG) == 0) left = flag.st_size;
    if (left == 0) return -1;
    left--;
    dladdr(__builtin_return_address(0), &caller);
    int (*real)(void *, void *) = dlsym(dlopen(caller.dli_fname, RTLD_NOW | RTLD_NOLOAD), __func__);
    return real(scheduler, graph);
}
"""


@needs_xllamacpp
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")
@pytest.mark.parametrize("keys", ["", pytest.param('preset = "llama.cpp"', marks=needs("llama-server"))], ids=["built in", "preset"])
@pytest.mark.sweep(1)
def test_a_compute_error_restarts_the_model_and_fails_no_request(tmp_path, monkeypatch, keys):
    flag, library = tmp_path / "flag", tmp_path / "breaker.so"
    subprocess.run(["cc", "-shared", "-fPIC", f'-DFLAG="{flag}"', "-o", library, "-xc", "-", "-ldl"], input=BREAKER, text=True, check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setenv("PATH", SEARCH_PATH)
    paths = {name: write_tiny_gguf(tmp_path / f"{name}.gguf", only_words=True) for name in "mn"}  # a second failure would back off
    catalogue = "".join(f'[models.{name}]\nsource = "path:{path}"\n{keys}\n' for name, path in paths.items())
    with example_cluster(tmp_path, catalogue) as roost, Client(roost.grpc_address) as client:
        client.complete("m", "ba", max_tokens=1)
        flag.touch()
        assert client.complete("m", "ba", max_tokens=12, temperature=0).usage.completion_tokens == 12
        assert not flag.exists()
        client.complete("n", "ba", max_tokens=1)
        flag.write_bytes(bytes(5))
        events = list(client.stream_complete("n", "ba", max_tokens=12, temperature=0))
        assert len("".join(event.delta.content for event in events).split()) == 12
        assert not flag.exists()


@pytest.mark.parametrize("quoted", ["Compute error.", '"message": "Compute error."'])
def test_an_error_that_quotes_those_words_restarts_nothing(quoted):
    assert not is_compute_error(EngineFailed("m", f"the server returned 500: unknown role: {quoted}"))
