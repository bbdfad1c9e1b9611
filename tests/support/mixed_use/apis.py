"""Send one request in any of Roost's APIs, and note how it has ended."""

import json
import re
import time
from dataclasses import dataclass, field

import grpc
import httpx
from hang_timeout import HANG_TIMEOUT_S

from roost.api.v1 import inference_pb2, inference_pb2_grpc
from roost.infra.errors import from_rpc_error

CHAT_APIS = ("chat", "anthropic", "responses", "ollama", "grpc")
UNREACHABLE = "unreachable"
CANCELLED = "cancelled"
# The errors inside Anthropic's and Ollama's streams have no code, so their words must tell them apart.
_CODES_BY_WORDS = {
    "generation_interrupted": "interrupted|cannot be resumed|could not be resumed",
    "server_stopping": "stopping|shutting down",
    "insufficient_quota": "quota",
    "invalid_api_key": "API key|revoked",
    "timed_out": "timed out|out of time|deadline",
    "model_not_found": "no model named|no worker|roost models show",
}


@dataclass
class Request:
    """`messages` and `tools` are in OpenAI's format. `error` is an error's code, or its status where the API has no code."""

    id: str
    api: str
    model: str
    key: str
    max_tokens: int = 0
    messages: list = field(default_factory=list)
    tools: list = field(default_factory=list)
    prompt: str = ""
    is_stream: bool = False
    is_background: bool = False
    is_sampled: bool = False  # it sends no temperature
    extra: dict = field(default_factory=dict)  # further fields of a chat or completion
    timeout_s: float = 0.0
    cancels_after: int = 0  # words
    sent_at: float = 0.0
    ended_at: float = 0.0
    text: str = ""
    arguments: str = ""  # of its tool call
    vector: list = field(default_factory=list)
    error: str = ""
    message: str = ""

    def __str__(self):
        marks = [
            name for name in ("is_stream", "is_background", "timeout_s", "cancels_after", "tools", "is_sampled") if getattr(self, name)
        ]
        size = len(self.prompt.split()) + sum(len((each["content"] or "").split()) for each in self.messages)
        result = f"{self.error}: {self.message[:300]}" if self.error else f"{len(self.text.split())} words"
        return f"{self.id} {self.api} {self.model} by {self.key} {marks}, {size}+{self.max_tokens} tokens -> {result}"

    @property
    def sampling(self):
        return {} if self.is_sampled else {"temperature": 0}

    @property
    def can_be_continued(self):
        """Whether another server can go on from its text. One that is not streamed is simply sent again."""
        return not (self.is_stream and (self.tools or self.extra))

    @property
    def is_to_be_cancelled(self):
        return 0 < self.cancels_after <= len(self.text.split())


def _turns(request, call_of, result_of):
    for message in request.messages:
        if message["role"] == "tool":
            yield result_of(message)
        elif message.get("tool_calls"):
            yield call_of(message["tool_calls"][0])
        else:
            yield message


def _chat(request):
    body = {"messages": request.messages, "max_tokens": request.max_tokens, **request.sampling, **request.extra}
    return "/v1/chat/completions", body | ({"tools": request.tools} if request.tools else {})


def _completion(request):
    return "/v1/completions", {"prompt": request.prompt, "max_tokens": request.max_tokens, **request.sampling}


def _anthropic(request):
    def call_of(call):
        return {"role": "assistant", "content": [{"type": "tool_use", "id": call["id"], "name": call["function"]["name"], "input": {}}]}

    def result_of(message):
        return {"role": "user", "content": [{"type": "tool_result", "tool_use_id": message["tool_call_id"], "content": message["content"]}]}

    turns = list(_turns(request, call_of, result_of))
    body = {"messages": [each for each in turns if each["role"] != "system"], "max_tokens": request.max_tokens, **request.sampling}
    if turns[0]["role"] == "system":
        body["system"] = turns[0]["content"]
    if request.tools:
        body["tools"] = [{"name": each["function"]["name"], "input_schema": each["function"]["parameters"]} for each in request.tools]
    return "/v1/messages", body


def _responses(request):
    def call_of(call):
        return {"type": "function_call", "call_id": call["id"], **call["function"]}

    def result_of(message):
        return {"type": "function_call_output", "call_id": message["tool_call_id"], "output": message["content"]}

    body = {"input": list(_turns(request, call_of, result_of)), "max_output_tokens": request.max_tokens, **request.sampling, "store": False}
    return "/v1/responses", body | {"tools": [{"type": "function", **each["function"]} for each in request.tools]}


def _ollama(request):
    def call_of(call):
        return {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": call["function"]["name"], "arguments": {}}}]}

    turns = list(_turns(request, call_of, lambda message: {"role": "tool", "content": message["content"]}))
    return "/api/chat", {"messages": turns, "tools": request.tools, "options": {**request.sampling, "num_predict": request.max_tokens}}


def _embedding(request):
    return "/v1/embeddings", {"input": request.prompt}


_BODIES = {"chat": _chat, "completion": _completion, "anthropic": _anthropic, "responses": _responses, "ollama": _ollama}
_BODIES["embedding"] = _embedding


def text_in(data):
    """Return the text of a whole response or of a stream's event, in any of the APIs."""
    if choices := data.get("choices"):
        return choices[0].get("text") or (choices[0].get("delta") or choices[0].get("message") or {}).get("content") or ""
    if "done" in data:
        return data["message"]["content"]
    if data.get("type") == "content_block_delta":
        return data["delta"].get("text", "")
    if data.get("type") == "response.output_text.delta":
        return data["delta"]
    blocks = [
        *data.get("content", ()),
        *(block for item in data.get("output", ()) if item["type"] == "message" for block in item["content"]),
    ]
    return "".join(block.get("text", "") for block in blocks)


def arguments_in(data):
    """Return the arguments of the tool calls in a whole response or a stream's event, in any of the APIs."""
    if choices := data.get("choices"):
        calls = (choices[0].get("delta") or choices[0].get("message") or {}).get("tool_calls") or ()
        return "".join(call["function"].get("arguments") or "" for call in calls)
    if "done" in data:
        return "".join(json.dumps(call["function"]["arguments"]) for call in data["message"].get("tool_calls", ()))
    if data.get("type") == "content_block_delta":
        return data["delta"].get("partial_json", "")
    if data.get("type") == "response.function_call_arguments.delta":
        return data["delta"]
    inputs = [json.dumps(block["input"]) for block in data.get("content", ()) if "input" in block]
    return "".join([*inputs, *(item.get("arguments", "") for item in data.get("output", ()))])


def _note_error(request, data, status=None):
    error = data.get("error") or data
    request.message = json.dumps(error)
    by_words = next((code for code, words in _CODES_BY_WORDS.items() if re.search(words, request.message)), "in_stream")
    code = error.get("code") if isinstance(error, dict) else None
    request.error = code or (by_words if status is None else str(status))


class Sender:
    def __init__(self, deployment, secrets):
        self._deployment = deployment
        self._secrets = secrets
        limits = httpx.Limits(max_keepalive_connections=0)
        self._http = httpx.AsyncClient(base_url=deployment.url, timeout=HANG_TIMEOUT_S, trust_env=False, limits=limits)

    async def close(self):
        await self._http.aclose()

    async def send(self, request):
        request.sent_at = time.monotonic()
        try:
            await (self._over_grpc(request) if request.api == "grpc" else self._over_http(request))
        except httpx.TransportError as error:
            request.error = UNREACHABLE
            request.message = repr(error)
        except grpc.aio.AioRpcError as error:
            reason = getattr(from_rpc_error(error), "remote_reason", None)
            request.error = UNREACHABLE if reason == "" else from_rpc_error(error).reason.lower()
            if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                request.error = "timed_out"
            request.message = f"{error.code().name} {error.details()}"
        request.ended_at = time.monotonic()

    async def _over_http(self, request):
        path, body = _BODIES[request.api](request)
        body["model"] = request.model
        if request.api != "embedding":
            body["stream"] = request.is_stream
        headers = {"authorization": f"Bearer {self._secrets[request.key]}", "x-request-id": request.id}
        if request.is_background:
            headers["x-roost-priority"] = "background"
        if request.timeout_s:
            headers["x-roost-timeout"] = str(request.timeout_s)
        async with self._http.stream("POST", path, json=body, headers=headers) as response:
            if response.is_error:
                _note_error(request, json.loads(await response.aread()), response.status_code)
            elif request.is_stream:
                await self._read_stream(request, response)
            elif request.api == "embedding":
                request.vector = json.loads(await response.aread())["data"][0]["embedding"]
            else:
                data = json.loads(await response.aread())
                request.text, request.arguments = text_in(data), arguments_in(data)

    async def _read_stream(self, request, response):
        async for line in response.aiter_lines():
            if not (line := line.removeprefix("data: ")).startswith("{"):
                continue
            data = json.loads(line)
            if data.get("error") or data.get("type") == "error":
                _note_error(request, data)
                return
            request.text += text_in(data)
            request.arguments += arguments_in(data)
            if request.is_to_be_cancelled:
                request.error = CANCELLED
                return

    async def _over_grpc(self, request):
        options = inference_pb2.RequestOptions(request_id=request.id, background=request.is_background)
        call = inference_pb2.ChatRequest(
            model=request.model, options=options, sampling={"max_tokens": request.max_tokens or None, "temperature": 0}
        )
        for message in request.messages:
            call.messages.add(role=message["role"], content=message["content"])
        metadata = [("authorization", f"Bearer {self._secrets[request.key]}")]
        own = [("grpc.use_local_subchannel_pool", 1)]  # or it would share an earlier channel's backoff
        async with grpc.aio.insecure_channel(f"127.0.0.1:{self._deployment.grpc_port}", own) as channel:
            async for response in inference_pb2_grpc.InferenceStub(channel).StreamChat(
                call, metadata=metadata, timeout=request.timeout_s or None
            ):
                request.text += response.delta.content
                if request.is_to_be_cancelled:
                    request.error = CANCELLED
                    return
