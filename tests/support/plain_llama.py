"""The llama.cpp that Roost bundles, as plain llama-server: set up by its own command-line parser, and so with its own defaults.

    python plain_llama.py FLAG...             serves
    python plain_llama.py --compare SETTINGS  prints the parameters in which Roost's server, given the worker's SETTINGS, differs

The Python binding has no command line, so this calls the parser by its C++ symbol.
"""

import ctypes
import json
import sys
import threading
from collections.abc import Iterator

import xllamacpp

PARSER = "_Z19common_params_parseiPPcR13common_params13llama_examplePFviS0_E"
SERVER_EXAMPLE = 12  # LLAMA_EXAMPLE_SERVER
MARK = 0x0DD5_EED5


def parsed(*flags: str) -> xllamacpp.CommonParams:
    parameters = xllamacpp.CommonParams()
    default, parameters.n_predict = parameters.n_predict, MARK  # the first field, which shows where the object holds the struct
    offset = ctypes.string_at(id(parameters), 64).index(MARK.to_bytes(4, sys.byteorder))
    parameters.n_predict = default
    words = [word.encode() for word in ("llama-server", *flags)]
    parse = ctypes.CDLL(xllamacpp.xllamacpp.__file__)[PARSER]
    parse.restype = ctypes.c_bool
    assert parse(len(words), (ctypes.c_char_p * len(words))(*words), ctypes.c_void_p(id(parameters) + offset), SERVER_EXAMPLE, None)
    assert parameters.n_parallel == -1 or "--parallel" in flags, "SERVER_EXAMPLE no longer selects the server's defaults"
    return parameters


def flattened(holder: object, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the name and value of every parameter, including those of nested structs."""
    for name in dir(holder):
        if name.startswith("_") or callable(value := getattr(holder, name)):
            continue
        if type(value).__module__.startswith("xllamacpp") and not isinstance(value, int):
            yield from flattened(value, f"{prefix}{name}.")
        else:
            yield prefix + name, repr(value)


def main() -> None:
    if sys.argv[1] != "--compare":
        _server = xllamacpp.Server(parameters := parsed("--offline", *sys.argv[1:]))
        threading.Event().wait()
    from roost.worker.engines.llama_server.child import parameters_of  # noqa: PLC0415

    settings = json.loads(sys.argv[2])
    parameters = parameters_of(settings)
    ours, theirs = dict(flattened(parameters)), dict(flattened(parsed("--model", settings["path"])))
    print(json.dumps({name: (ours[name], theirs[name]) for name in theirs if ours[name] != theirs[name]}))


if __name__ == "__main__":
    main()
