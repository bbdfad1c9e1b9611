"""A model's size and context are read from its source's first bytes. The hub is a stand-in that follows its `resolve` route."""

import json
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

from roost.worker.model_files.download.inspection import Uninspected, inspect_source, read_from_web


@pytest.fixture
def hub():
    files = {}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            content = files.get(self.path.removeprefix("/org/repo/resolve/main/"))
            is_gated = "gated" in self.path and self.headers["Authorization"] != "Bearer hf_1"
            self.send_response(401 if is_gated else 404 if content is None else 206)
            part = (content or b"")[: int(self.headers["Range"].rpartition("-")[2]) + 1]
            self.send_header("Content-Range", f"bytes 0-{len(part) - 1}/{len(content or b'')}")
            self.end_headers()
            self.wfile.write(part)

        def log_message(self, *_):
            pass

    def inspect(source, **environment):
        environment = {"HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}", "HF_HOME": "/nonexistent", **environment}
        return inspect_source(source, partial(read_from_web, environment))

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield files, inspect
        server.shutdown()


async def test_a_split_gguf_file_has_the_size_of_all_its_shards(hub, tmp_path):
    files, inspect = hub
    files |= {
        "gated-00001-of-00002.gguf": write_tiny_gguf(tmp_path / "m.gguf", trained=777).read_bytes(),
        "gated-00002-of-00002.gguf": b"x" * 9,
    }
    found = await inspect("hf:org/repo/gated-00001-of-00002.gguf", HF_TOKEN="hf_1")  # noqa: S106 - a stand-in's
    assert found == {"size_bytes": sum(map(len, files.values())), "context_tokens": 777}


async def test_a_sharded_repository_has_the_size_in_its_index(hub):
    files, inspect = hub
    files["config.json"] = json.dumps({"text_config": {"max_position_embeddings": 40960}}).encode()
    files["model.safetensors.index.json"] = json.dumps({"metadata": {"total_size": 16 * 10**9}, "weight_map": {"a": "b" * 5000}}).encode()
    assert await inspect("hf:org/repo") == {"size_bytes": 16 * 10**9, "context_tokens": 40960}


@pytest.mark.parametrize("source", ["hf:org/repo", "hf:org/repo/missing.gguf", "hf:org/repo/gated.gguf", "hf:org/repo/page.gguf"])
async def test_a_wrong_source_is_told_from_an_unreachable_hub(hub, source):
    files, inspect = hub
    files |= {"page.gguf": b"<html>", "gated.gguf": b"GGUF"}
    for environment, is_invalid in (({}, True), ({"HF_ENDPOINT": f"http://127.0.0.1:{free_port()}"}, False)):
        with pytest.raises(Uninspected) as raised:
            await inspect(source, **environment)
        assert raised.value.is_invalid is is_invalid
