"""What engines accept in models.toml, and engines from other packages."""

import subprocess
import sys
import textwrap

import pytest

from roost.cluster.catalogue import CatalogueError, parse_catalogue
from roost.cluster.model_spec import engine_kind
from roost.infra.codec.catalogue import catalogue_model_from_wire, catalogue_model_to_wire
from roost.worker.engines.logs import MAX_LINE_BYTES, MAX_LINES, ModelLog


def has_embeddings(spec):
    routes = engine_kind(spec.engine).routes(spec)
    return routes is None or "/v1/embeddings" in routes


def test_the_engine_and_its_limits_follow_from_a_command_or_a_preset():
    text = '[models.a]\ncommand = ["x", "--port={port}", 8]\n[models.b]\npreset = "whisper.cpp"\nsource = "https://h/ggml-tiny.bin"'
    a, b = parse_catalogue(text, "models.toml")
    assert (a.engine, a.command, a.context_tokens, has_embeddings(a)) == ("command", ("x", "--port={port}", "8"), 0, True)
    assert (b.engine, b.source, b.max_parallel, has_embeddings(b)) == ("command", "https://h/ggml-tiny.bin", 1, False)


@pytest.mark.parametrize(
    ("entry", "key"),
    [
        ('engine = "command"', "command"),
        ('command = "vllm serve --port {port}"', "command"),
        ('command = ["x"]', "command"),
        ('command = ["", "{port}"]', "command"),
        ('command = ["x", "{prot}"]', "command"),
        ('command = ["x", "{port}", "{context}"]', "command"),
        ('command = ["x", "{port}", "a\\u0000"]', "command"),
        ('command = ["x", "{port}", "{file}"]', "source"),
        ('command = ["x", "{port}"]\nstop_command = ["y", "{pid}"]', "stop_command"),
        ('command = ["x", "{port}"]\noptions.env = "A=1"', "options.env"),
        ('command = ["x", "{port}"]\noptions.env = { "A=B" = "1" }', "options.env"),
        ('command = ["x", "{port}"]\noptions.ready_path = "health"', "options.ready_path"),
        ('preset = "vlm"', "preset"),
        ('preset = "vllm"', "source"),
        ('preset = "llama.cpp"\nsource = "hf:a/b/model.bin"', "source"),
        ('source = "hf:a/b/model.bin"', "source"),
        ('engine = "openai"\nsource = "http://h/v1"\nargs = ["x"]', "args"),
        ('source = "http://h/v1"\noptions.env.A = "1"', "options.env.A"),
    ],
)
def test_a_wrong_entry_names_its_key(entry, key):
    with pytest.raises(CatalogueError) as caught:
        parse_catalogue(f"[models.a]\n{entry}", "models.toml")
    assert caught.value.problem.startswith(f"models.a.{key}:")


def test_a_log_is_bounded_and_has_no_terminal_codes():
    log = ModelLog()
    for piece in (b"\x1b[31mre", b"d\x1b[0m\r\n10%\r20%\n\xff\x07", b"x" * 3 * MAX_LINE_BYTES):
        log.write(piece)
    assert log.since(0)[:3] == ["red", "10%", "20%"]
    assert max(map(len, log.since(0))) <= MAX_LINE_BYTES
    log.write(b"\n" + b"line\n" * 2 * MAX_LINES)
    assert (len(log.since(0)), log.since(log.count - 1), log.since(log.count)) == (MAX_LINES, ["line"], [])


PLUG_IN = """
from roost.cluster.model_spec import EngineKind
from roost.cluster.models.options import OptionRule
from roost.worker.engines.interface import Finished, FinishReason, GeneratedToken, PrefillDone

KIND = EngineKind(factory="echo:Echo", check=lambda spec: None, options={"times": OptionRule(1, 9)})

class Echo:
    max_parallel, fingerprint = 1, "engine=echo"
    def __init__(self, context, times=0): self.times = times
    def expected_load_s(self, spec): return 0.0
    def min_tokens(self, prompt): return 0
    async def check(self, spec): pass
    async def supports_chat(self, spec): return False
    async def load(self, spec): return Echo(None, spec.options["times"])
    async def wait_lost(self): await __import__("asyncio").Event().wait()
    async def close(self): pass
    async def generate(self, prompt, sampling, resume=None):
        for event in PrefillDone(1), GeneratedToken(0, prompt * self.times), Finished(FinishReason.STOP):
            yield event
"""


@pytest.mark.slow
def test_another_package_adds_an_engine_and_a_broken_one_stops_nothing(tmp_path):
    (tmp_path / "echo.py").write_text(PLUG_IN)
    (info := tmp_path / "echo-1.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: echo\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[roost.engines]\necho = echo:KIND\nbroken = no_such_module:KIND\n")
    program = f"""
        import asyncio, pathlib, sys
        sys.path[:0] = {[str(tmp_path), *sys.path]!r}
        from server_worker import complete, worker_with

        async def main():
            async with worker_with(pathlib.Path(sys.path[0]), '[models.a]\\nengine = "echo"\\nsize = 1\\noptions.times = 3') as running:
                print(await complete(running, "a", "ho"))

        asyncio.run(main())
    """
    ran = subprocess.run([sys.executable, "-c", textwrap.dedent(program)], capture_output=True, text=True, check=True)
    assert "hohoho" in ran.stdout.splitlines()


@pytest.mark.parametrize(
    ("entry", "lacks_pictures"),
    [
        ('source = "path:m.gguf"', True),
        ('source = "path:m.gguf"\nexact = true', True),
        ('source = "path:m.gguf"\noptions.mmproj = "p.gguf"', False),
        ('source = "path:m.gguf"\npreset = "llama.cpp"', True),
        ('source = "path:m.gguf"\npreset = "llama.cpp"\nargs = ["--mmproj", "p.gguf"]', False),
        ('source = "hf:org/repo"\npreset = "vllm"', False),
        ('source = "https://provider.example/v1#m"', False),
    ],
)
def test_a_worker_reports_the_models_that_cannot_read_pictures(entry, lacks_pictures):
    model = parse_catalogue(f"[models.m]\n{entry}", "models.toml").get("m").to_catalogue_model()
    assert catalogue_model_from_wire(catalogue_model_to_wire(model)).lacks_pictures is lacks_pictures
