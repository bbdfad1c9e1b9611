"""An OpenAI completions server that responds with its own name and exits on the prompt "die, NAME": `named_server.py NAME PORT`."""

import json
import os
import signal
import sys
from collections.abc import Iterator

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

NAME, PORT = sys.argv[1], int(sys.argv[2])


async def models(_: Request) -> Response:
    return JSONResponse({"object": "list", "data": [{"id": "sim", "object": "model"}]})


async def completions(request: Request) -> Response:
    body = await request.json()
    if body["prompt"] == f"die, {NAME}":
        os.kill(os.getpid(), signal.SIGKILL)

    def completion(text: str, reason: str | None) -> dict[str, object]:
        choice = {"index": 0, "text": text, "finish_reason": reason}
        return {"id": "c", "object": "text_completion", "created": 0, "model": body["model"], "choices": [choice]}

    def events() -> Iterator[str]:
        for part in (completion(NAME, None), completion("", "stop")):
            yield f"data: {json.dumps(part)}\n\n"
        yield "data: [DONE]\n\n"

    return StreamingResponse(events(), media_type="text/event-stream") if body.get("stream") else JSONResponse(completion(NAME, "stop"))


if __name__ == "__main__":
    routes = [Route("/v1/models", models), Route("/v1/completions", completions, methods=["POST"])]
    uvicorn.run(Starlette(routes=routes), host="127.0.0.1", port=PORT, log_level="error")
