"""Encode text as tensors, following Triton's vLLM backend: `text_input`, `stream` and `sampling_parameters` in, `text_output` out.

One default differs: the output includes the prompt only if `exclude_input_in_output` is explicitly false.
"""

import json
import math
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from roost.api.v1 import inference_pb2 as api
from roost.cluster.chat import json_object
from roost.cluster.errors import InvalidField
from roost.cluster.names import nearest_names
from roost.v1 import open_inference_pb2 as wire

TEXT_INPUT: Final = "text_input"
STREAM: Final = "stream"
SAMPLING: Final = "sampling_parameters"
WITHOUT_INPUT: Final = "exclude_input_in_output"
TEXT_OUTPUT: Final = "text_output"
FINAL_WANTED: Final = "triton_enable_empty_final_response"
FINAL: Final = "triton_final_response"

FINISH_REASON: Final = "finish_reason"
INPUT_TOKENS: Final = "num_input_tokens"
OUTPUT_TOKENS: Final = "num_output_tokens"
_OPTIONAL_OUTPUTS: Final = {FINISH_REASON: "BYTES", INPUT_TOKENS: "UINT32", OUTPUT_TOKENS: "UINT32"}
_MISSING_OUTPUTS: Final = ("logprobs", "cumulative_logprob")  # they are keyed by token id, which most servers do not send
_NO_LOGPROBS: Final = "is not supported; use roost.api.v1.Inference or HTTP for log probabilities"
_INPUTS: Final = {TEXT_INPUT: "BYTES", STREAM: "BOOL", SAMPLING: "BYTES", WITHOUT_INPUT: "BOOL"}
_SWITCHES: Final = {f"return_{name}": "BOOL" for name in (*_OPTIONAL_OUTPUTS, *_MISSING_OUTPUTS)}
# Settings that not every engine applies, and their values without effect.
_SERVER_SETTINGS: Final[Mapping[str, object]] = {
    "bad_words": [], "best_of": 1, "ignore_eos": False, "include_stop_str_in_output": False, "length_penalty": 1, "logit_bias": {},
    "min_p": 0, "min_tokens": 0, "n": 1, "skip_special_tokens": True, "spaces_between_special_tokens": True, "stop_token_ids": [],
    "use_beam_search": False,
}  # fmt: skip
_NAMES: Final = frozenset(
    {
        "frequency_penalty", "max_tokens", "presence_penalty", "repetition_penalty", "seed", "stop", "temperature", "top_k", "top_p",
    }
)  # fmt: skip
_LENGTH: Final = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class TextRequest:
    """A text generation request, decoded from Triton's input tensors."""

    prompt: str
    options: Mapping[str, Any]
    is_streamed: bool
    is_raw: bool  # tensors are sent as raw bytes
    wants_final: bool  # the stream ends with an empty response
    output_prefix: str = ""  # the prompt, if the output should echo it
    outputs: tuple[str, ...] = ()  # the optional tensors that are wanted
    server_settings: Mapping[str, object] = field(default_factory=dict)
    may_ignore_settings: bool = False  # they came as request parameters, which other software also fills


class TextOutput(NamedTuple):
    """A piece of the output. Only the last has a `finish_reason` and the count of the input."""

    text: str = ""
    tokens: int = 0
    finish_reason: str = ""
    input_tokens: int = 0


def read_request(request: wire.ModelInferRequest) -> TextRequest:
    """Decode a request's tensors. Raises InvalidField with the tensor's name."""
    is_raw = bool(request.raw_input_contents)
    if is_raw and len(request.raw_input_contents) != len(request.inputs):
        raise InvalidField("raw_input_contents", f"has {len(request.raw_input_contents)} entries for {len(request.inputs)} inputs")
    values = {tensor.name: _value(request, at, tensor) for at, tensor in enumerate(request.inputs)}
    if TEXT_INPUT not in values:
        raise InvalidField(TEXT_INPUT, "is required: a BYTES tensor with the text to continue")
    prompt, is_streamed = _text(values, TEXT_INPUT), values.get(STREAM, b"\0") != b"\0"
    has_input = values.get(WITHOUT_INPUT, b"\1") == b"\0"
    if has_input and is_streamed:
        raise InvalidField(WITHOUT_INPUT, "must be true for a stream")
    for name in _MISSING_OUTPUTS:
        if _is_wanted(values, name):
            raise InvalidField(f"return_{name}", _NO_LOGPROBS)
    settings = json_object(_text(values, SAMPLING), SAMPLING) if SAMPLING in values else _parameters(request)
    return TextRequest(
        prompt=prompt,
        options=read_sampling(settings),
        outputs=tuple(name for name in _OPTIONAL_OUTPUTS if _is_wanted(values, name)),
        server_settings=_server_settings(settings, is_strict=SAMPLING in values),
        may_ignore_settings=SAMPLING not in values,
        is_streamed=is_streamed,
        output_prefix=prompt if has_input else "",
        is_raw=is_raw,
        wants_final=request.parameters[FINAL_WANTED].bool_param if FINAL_WANTED in request.parameters else False,
    )


def _is_wanted(values: Mapping[str, bytes], output: str) -> bool:
    return values.get(f"return_{output}", b"\0") != b"\0"


def _server_settings(settings: Mapping[str, object], *, is_strict: bool) -> dict[str, object]:
    """Return those of _SERVER_SETTINGS that have an effect. Unless `is_strict`, leave out the invalid ones."""
    found = {}
    for name, neutral in _SERVER_SETTINGS.items():
        try:
            value = _server_setting(name, settings.get(name), neutral)
        except InvalidField:
            if is_strict:
                raise
            continue
        if value not in (None, neutral):
            found[name] = value
    return found


def _server_setting(name: str, value: object, neutral: object) -> object:
    """Parse a value, which may be JSON in a string, as request parameters have no lists. Raises InvalidField."""
    if isinstance(value, str):
        try:
            value = json.loads(value.lower() if isinstance(neutral, bool) else value)
        except ValueError, RecursionError:
            raise InvalidField(f"{SAMPLING}.{name}", f"must be a value such as {json.dumps(neutral)}") from None
    if name == "n" and value not in (None, 1):
        raise InvalidField(f"{SAMPLING}.n", "must be 1; send a request for each output")
    return value


def _value(request: wire.ModelInferRequest, at: int, tensor: wire.ModelInferRequest.InferInputTensor) -> bytes:
    """Return a tensor's single element."""
    expected = _INPUTS.get(tensor.name) or _SWITCHES.get(tensor.name)
    if expected is None:
        raise InvalidField(tensor.name or f"inputs[{at}]", f"is not an input of a text model; the inputs are {', '.join(_INPUTS)}")
    if tensor.datatype != expected:
        raise InvalidField(tensor.name, f"must be {expected} (got {tensor.datatype})")
    if request.raw_input_contents:
        raw = request.raw_input_contents[at]
        return _unpacked(tensor.name, raw) if expected == "BYTES" else raw[:1]
    elements: Sequence[bytes] = tensor.contents.bytes_contents or [b"\1" if is_set else b"\0" for is_set in tensor.contents.bool_contents]
    if len(elements) != 1:
        raise InvalidField(tensor.name, f"must have one element (got {len(elements)}); send a request for each text")
    return elements[0]


def _unpacked(name: str, raw: bytes) -> bytes:
    """Decode a raw BYTES element: a 4-byte little-endian length, then the data."""
    if len(raw) < _LENGTH.size or len(raw) != _LENGTH.size + _LENGTH.unpack_from(raw)[0]:
        raise InvalidField(name, "must have one element: a 4-byte little-endian length followed by the data")
    return raw[_LENGTH.size :]


def _text(values: Mapping[str, bytes], name: str) -> str:
    try:
        return values.get(name, b"").decode()
    except UnicodeDecodeError as error:
        raise InvalidField(name, f"is not UTF-8: {error.reason} at byte {error.start}") from None


def _parameters(request: wire.ModelInferRequest) -> Mapping[str, object]:
    """Return the sampling options in a Triton request's `parameters` map, the alternative to a `sampling_parameters` tensor."""
    parameters = {name: request.parameters[name] for name in request.parameters.keys() & {*_NAMES, *_SERVER_SETTINGS}}
    return {name: getattr(one, one.WhichOneof("parameter_choice") or "", None) for name, one in parameters.items()}


def read_sampling(values: Mapping[str, object]) -> Mapping[str, Any]:
    """Parse sampling options with vLLM's names. Numbers may be strings. Raises InvalidField."""
    given = {name: value for name, value in values.items() if value is not None}
    for name in given.keys() - _NAMES - _SERVER_SETTINGS.keys():
        if name in ("logprobs", "prompt_logprobs"):
            raise InvalidField(f"{SAMPLING}.{name}", _NO_LOGPROBS)
        hint = ", ".join(nearest_names(name, [*_NAMES, *_SERVER_SETTINGS])) or ", ".join(sorted(_NAMES))
        raise InvalidField(f"{SAMPLING}.{name}", f"is not supported; try {hint}")
    stop = given.get("stop", [])
    options: dict[str, Any] = {name: _number(given, name) for name in ("temperature", "top_p", "presence_penalty", "frequency_penalty")}
    options["max_tokens"] = int(_number(given, "max_tokens"))
    options["top_k"] = max(0, int(_number(given, "top_k")))  # vLLM uses -1 for no limit
    options["stop"] = tuple(map(str, stop)) if isinstance(stop, list) else (str(stop),)
    options["repeat_penalty"] = _number(given, "repetition_penalty")
    if not 0 <= options["repeat_penalty"] <= 2:  # a worker's own error would have its name for the setting
        raise InvalidField(f"{SAMPLING}.repetition_penalty", f"must be above 0 and up to 2 (got {options['repeat_penalty']:g})")
    if "seed" in given:
        options["seed"] = int(_number(given, "seed")) % 2**32
    return options


def _number(given: Mapping[str, object], name: str) -> float:
    """Parse a numeric option. A missing option gives 0, which selects the default."""
    value = given.get(name, 0)
    try:
        number = float(value) if isinstance(value, str | int | float) else math.nan
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise InvalidField(f"{SAMPLING}.{name}", f"must be a number (got {json.dumps(value)[:80]})")
    return number


def as_completion(request: wire.ModelInferRequest, parsed: TextRequest) -> api.CompleteRequest:
    """Restate a request as a completion, which is greedy by default."""
    options = parsed.options
    extra = dict(parsed.server_settings)
    sampling = api.Sampling(temperature=options["temperature"], stop=options["stop"], seed=options.get("seed"))
    if sampling.seed == 2**32 - 1:  # -1, which asks for a random one
        sampling.ClearField("seed")
    for name in ("max_tokens", "top_p", "top_k", "presence_penalty", "frequency_penalty"):
        if value := options.get(name):
            try:
                setattr(sampling, name, value)
            except ValueError:
                raise InvalidField(f"{SAMPLING}.{name}", "is too large") from None
    if options["repeat_penalty"]:  # vLLM reads the first name, and llama.cpp the second
        extra["repetition_penalty"] = extra["repeat_penalty"] = options["repeat_penalty"]
    scheduling = api.RequestOptions(request_id=request.id[:128])
    return api.CompleteRequest(
        model=request.model_name, prompt=parsed.prompt, sampling=sampling, options=scheduling, extra_json=json.dumps(extra)
    )


def text_response(request: wire.ModelInferRequest, parsed: TextRequest, output: TextOutput) -> wire.ModelInferResponse:
    """Build a Triton response with `text_output`, and with the optional tensors that the request wants."""
    response = wire.ModelInferResponse(model_name=request.model_name, model_version="1", id=request.id)
    values: Mapping[str, str | int] = {
        TEXT_OUTPUT: output.text,
        FINISH_REASON: output.finish_reason or "None",  # as that backend spells it
        INPUT_TOKENS: output.input_tokens,
        OUTPUT_TOKENS: output.tokens,
    }
    for name in (TEXT_OUTPUT, *parsed.outputs):
        value = values[name]
        tensor = response.outputs.add(name=name, datatype=_OPTIONAL_OUTPUTS.get(name, "BYTES"), shape=[1])
        element = _LENGTH.pack(value) if isinstance(value, int) else value.encode("utf-8", "replace")
        if parsed.is_raw:
            response.raw_output_contents.append(element if isinstance(value, int) else _LENGTH.pack(len(element)) + element)
        elif isinstance(value, int):
            tensor.contents.uint_contents.append(value)
        else:
            tensor.contents.bytes_contents.append(element)
    return response


def final_response(request: wire.ModelInferRequest) -> wire.ModelInferResponse:
    """Build the empty Triton response that tells a streaming client that this request has no more output."""
    response = wire.ModelInferResponse(model_name=request.model_name, model_version="1", id=request.id)
    response.parameters[FINAL].bool_param = True
    return response


def metadata(name: str) -> wire.ModelMetadataResponse:
    """Describe the inputs and outputs, which are the same for all text models."""
    tensor = wire.ModelMetadataResponse.TensorMetadata
    return wire.ModelMetadataResponse(
        name=name,
        versions=["1"],
        platform="roost",
        inputs=[tensor(name=name, datatype=datatype, shape=[1]) for name, datatype in _INPUTS.items()],
        outputs=[tensor(name=TEXT_OUTPUT, datatype="BYTES", shape=[-1])],
    )
