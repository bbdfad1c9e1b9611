"""Read the `args` that an entry adds to a preset, which people paste from a working command line. No IO.

| Flags | What happens |
|---|---|
| The model's name, the server's key | The server gets them, and the worker uses their values. |
| The address | Left out: it would expose the server, and most pasted lines have the same port. `options` can choose one. |
| The weights | Left out if `source` names the same. Otherwise the entry is refused, but not when it is read, so that others still load. |
| A mode without an HTTP API | Refused likewise, since the server would never become ready. |

Other likely mistakes get a warning, since a wrapper may accept anything.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField
from roost.cluster.models.gpu_flags import parallel_flags_of

_PACKED: Final = re.compile(r"--?[a-z][\w.-]*\s+\S")  # a flag and its value in one word
_DASHES: Final = ("\N{EM DASH}", "\N{EN DASH}")
_FLAG: Final = re.compile(r"-\D")
_OWN_VALUE: Final = re.compile(r"/?\{(host|port|socket|key)\}")
_KEY: Final = re.compile(r"[!-~]+")  # what an HTTP header can carry
_MIN_PREFIX: Final = 4  # vLLM and SGLang accept the start of a flag, such as --ho
_NAME_FLAGS: Final = ("--served-model-name", "--alias", "-a")
_KEY_FLAGS: Final = ("--api-key",)
_WEIGHTS_FLAGS: Final = ("--model", "--model-path", "-m")
_TLS_FLAGS: Final = ("--ssl-keyfile", "--ssl-certfile", "--ssl-key-file", "--ssl-cert-file")
_ADDRESS_FLAGS: Final = ("--host", "--port", "--uds", "--api-prefix", "--request-path", "--inference-path", "--ssl-ca-certs", *_TLS_FLAGS)
_NO_HTTP_FLAGS: Final = ("--headless", "--grpc", "--grpc-mode")
_CONTEXTS: Final = ("--max-model-len", "--context-length")
_SHARES: Final = ("--gpu-memory-utilization", "--mem-fraction-static")
_NEED_A_VALUE: Final = (
    *_SHARES,
    *_CONTEXTS,
    "--max-num-seqs",
    "--tensor-parallel-size",
    "--dtype",
    "--quantization",
    "--chat-template",
    "--tool-call-parser",
    "--reasoning-parser",
)


class _Argument(NamedTuple):
    """A flag in its full spelling, and its values. `span` has the positions of the flag and its first value."""

    flag: str
    values: tuple[str, ...]
    span: range

    @property
    def value(self) -> str:
        return self.values[0] if self.values else ""


def _find(args: Sequence[str], flags: tuple[str, ...]) -> Iterator[_Argument]:
    for position, word in enumerate(args):
        written, equals, joined = word.partition("=")
        written = written.replace("_", "-")
        flag = next((each for each in flags if each == written or (len(written) >= _MIN_PREFIX and each.startswith(written))), "")
        if flag and equals:
            yield _Argument(flag, (joined,), range(position, position + 1))
        elif flag:
            values = tuple(takewhile(lambda each: not _FLAG.match(each), args[position + 1 :]))
            yield _Argument(flag, values, range(position, position + (2 if values else 1)))


def passed_args(args: Sequence[str]) -> tuple[str, ...]:
    """Return the `args` that a preset's server gets."""
    left_out = [each for each in _find(args, _ADDRESS_FLAGS) if not _OWN_VALUE.fullmatch(each.value)]
    left_out += [each for each in _find(args, _KEY_FLAGS) if not _KEY.fullmatch(each.value)]  # an empty key would leave vLLM open
    left_out += _find(args, _WEIGHTS_FLAGS)
    positions = {position for each in left_out for position in each.span}
    return tuple([word for position, word in enumerate(args) if position not in positions])


def stated_names(args: Sequence[str]) -> tuple[str, ...]:
    """Return the names that `args` give the model on its server, if any."""
    found = list(_find(args, _NAME_FLAGS))
    if not found:
        return ()
    return found[-1].values if found[-1].flag == "--served-model-name" else tuple(filter(None, found[-1].value.split(",")))


def stated_key(args: Sequence[str], preset: str) -> str:
    """Return the key that `args` make the server demand, or "" if they leave that to the worker."""
    keys = [each.value for each in _find(passed_args(args), _KEY_FLAGS)]
    if not keys or _OWN_VALUE.fullmatch(keys[-1]):
        return ""
    return keys[-1].partition(",")[0] if preset == "llama.cpp" else keys[-1]


def unreachable_by(config_args: Sequence[str], *, has_socket: bool) -> str:
    """Return the first flag of a server's --config file that hides it from the worker, or "". The command line overrides the others."""
    flags = (*_TLS_FLAGS, *_NO_HTTP_FLAGS) if has_socket else (*_TLS_FLAGS, *_NO_HTTP_FLAGS, "--uds")
    return next((each.flag for each in _find(config_args, flags)), "")


def check_preset_args(args: Sequence[str], source: str) -> None:
    """Raise InvalidField if a preset's `args` turn off its HTTP API, or name other weights than its `source` or a copy of them."""
    for each in _find(args, _NO_HTTP_FLAGS):
        raise InvalidField("args", f"{each.flag} turns off the HTTP API, through which the worker calls the server; remove it")
    for each in _find(args, _WEIGHTS_FLAGS):
        if each.value != "{file}" and _last_name(each.value) != _last_name(source):
            raise InvalidField("args", f"{each.flag} names other weights than `source`; remove it, and name the weights in `source`")


def _last_name(place: str) -> str:
    """Return the name of a file, folder or repository, without its kind, revision or quantization."""
    name = place.removeprefix("path:").removeprefix("upload:").partition("@")[0].rstrip("/").rpartition("/")[2]
    return re.split("[:?]", name, maxsplit=1)[0].lower()


def argument_warnings(name: str, entry: Mapping[str, object]) -> list[str]:
    """Return a warning for each argument in a model's table that will probably not do what its author expects."""
    args, options = entry.get("args"), entry.get("options")
    if not entry.get("preset") or "command" in entry or not isinstance(args, list):
        return []
    words = [str(each) for each in args]
    own_flags = _own_flags(words, options if isinstance(options, Mapping) else {}, name, str(entry.get("source", "")))
    problems = [*_typos(words), *own_flags, *_contradictions(words, entry)]
    return [f"args of {name}: {problem}" for problem in problems]


def _contradictions(words: list[str], entry: Mapping[str, object]) -> Iterator[str]:
    """Yield where the arguments state another number than the entry's own keys do."""
    gpus, flags = entry.get("gpus"), parallel_flags_of(words)
    is_exact = flags.has_tensor_size  # otherwise tensor parallelism gets the GPUs that are left
    if isinstance(gpus, int) and flags.gpus and (flags.gpus > max(1, gpus) or (is_exact and flags.gpus < gpus)):
        yield f"`gpus` is {gpus}, but the parallel flags ask for {flags.gpus}; remove `gpus`, and it follows the flags"
    limits = entry.get("limits")
    context_tokens = limits.get("context_tokens") if isinstance(limits, Mapping) else None
    split = [part for word in words for part in word.split("=", 1)]
    for flag, value in pairwise(split):
        if flag.replace("_", "-") in _SHARES and entry.get("size"):
            yield f"{flag} {value} overrides `size` as the server's limit; remove one of them"
        is_context = flag.replace("_", "-") in _CONTEXTS and re.fullmatch("[0-9]{1,10}", value)
        if is_context and isinstance(context_tokens, int) and int(value) != context_tokens:
            yield f"{flag} {value} overrides limits.context_tokens, which is {context_tokens}; remove one of them"


def _typos(words: list[str]) -> Iterator[str]:
    if words and not words[0].startswith(("-", "{", "\\", *_DASHES)):
        yield "the first argument is not a flag; Roost writes the program and the weights itself, so give only the flags that follow them"
    for position, word in enumerate(words):
        flag, _, joined = word.partition("=")
        flag = flag.replace("_", "-")
        values = [joined] if joined else list(takewhile(lambda each: not _FLAG.match(each), words[position + 1 :]))
        if word.startswith(_DASHES):
            yield f"{flag} starts with a typographic dash; type two hyphens"
        elif word.strip() == "\\":
            yield f"argument {position + 1} is left over from a line break; remove it"
        elif flag in _NEED_A_VALUE and not values:
            yield f"{flag} lacks its value"
        elif flag in _SHARES and re.fullmatch(r"[\d.]+%|([2-9]|[1-9]\d+)(\.\d*)?|1\.0*[1-9]\d*", values[0]):
            yield f"{flag} is a share between 0 and 1, such as 0.9"
        elif _PACKED.match(word):
            flag = word.split()[0]
            yield f"{flag} and its value are one argument; write them as two, as in {json.dumps([flag, 'VALUE'])}"


def _own_flags(words: list[str], options: Mapping[str, object], name: str, source: str) -> Iterator[str]:
    """Yield where a flag that Roost sets itself has less effect than on a command line."""
    own_values = {"--host": options.get("host", "127.0.0.1"), "--port": options.get("port")}
    for each in _find(words, _ADDRESS_FLAGS):
        if not _OWN_VALUE.fullmatch(each.value) and each.value != str(own_values.get(each.flag)):
            fix = f"remove it, or set options.{each.flag[2:]}" if each.flag in own_values else "remove it"
            yield f"{each.flag} is left out, since only the worker calls the server; {fix}"
    if (names := stated_names(words)) and not {name, "{name}", options.get("served_name")}.intersection(names):
        flag = next(_find(words, _NAME_FLAGS)).flag
        yield f"{flag} names the model only on its server; give callers another name with `aliases`"
    if stated_key(words, "") and "api_key_env" not in options:
        yield "only the server checks --api-key, and `ps` shows it; remove it, and give callers keys with `roost api-keys create`"
    try:
        check_preset_args(words, source)
    except InvalidField as error:
        yield f"the model cannot load, because {error.problem}"
