"""A distributed entry on a default worker stays within its limits while it runs, and its failures show no secret."""

import json
import ssl
import sys
import threading
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address

import psutil
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from server_calls import forward, text_of
from server_worker import OFFLINE, STAND_IN, complete, worker_with
from stub_model_server import LISTING, WHOLE
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import Catalogue, parse_catalogue
from roost.cluster.errors import EngineFailed, ModelLoadFailed
from roost.cluster.models.sources import HubFile
from roost.worker.adapters.files import AdapterFiles
from roost.worker.engines.command.engine import CommandEngine
from roost.worker.engines.context import EngineContext
from roost.worker.engines.openai.engine import OpenAIEngine
from roost.worker.model_files.download.hub_access import Uninspected
from roost.worker.model_files.download.hub_cache import HubCache
from roost.worker.model_files.download.hub_client import top_level_files
from roost.worker.model_files.download.inspection import read_from_web
from roost.worker.model_files.fetch_job import CONFINED_VARIABLE
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.redirects import RedirectRefused, redirect_guard


def confined(entry, folder):
    return replace(parse_catalogue(f"[models.m]\n{entry}", "models.toml").get("m"), confined_to=(str(folder),))


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        self.server.paths.append(path := self.path.partition("?")[0])
        target = self.server.redirects.get(path)
        body = {"/v1/models": LISTING, "/v1/completions": WHOLE, "/moved": WHOLE}.get(path)
        self.send_response(307 if target else 200 if body else 403)
        self.send_header("Location" if target else "Content-Type", target or "application/json")
        self.end_headers()
        self.wfile.write((body or "").encode())

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass


def write_certificate(path):
    key, name, now = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=source"), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem) + secret)


@pytest.fixture
def serve(tmp_path, monkeypatch):
    """Return a function that starts a server. It records `paths`, and answers those in `redirects` with a 307."""
    write_certificate(certificate := tmp_path / "source.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    monkeypatch.setenv("no_proxy", "*")
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(certificate)

    def serve(scheme):
        server = held.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        if scheme == "https":
            server.socket = context.wrap_socket(server.socket, server_side=True)
        server.paths, server.redirects, server.url = [], {}, f"{scheme}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        held.callback(server.shutdown)
        return server

    with ExitStack() as held:
        yield serve


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_a_server_cannot_redirect_a_check_or_a_request_to_the_workers_machine(serve, tmp_path, scheme):
    source, local, engine = serve("https"), serve(scheme), OpenAIEngine(environment={})
    spec = confined(f'source = "{source.url}/v1#tiny"', tmp_path)
    model, trusted = await engine.load(spec), await engine.load(replace(spec, confined_to=()))
    source.redirects["/v1/completions"] = "/moved"
    assert await text_of(forward(model)) == " a"
    source.redirects = {path: local.url + path for path in ("/v1/completions", "/v1/models")}
    with pytest.raises(EngineFailed):
        await text_of(forward(model))
    with pytest.raises(ModelLoadFailed):
        await engine.check(spec)
    assert not local.paths
    assert await text_of(forward(trusted)) == " a"
    await engine.close()


async def test_a_source_cannot_redirect_its_inspection_or_download_to_the_workers_machine(serve, tmp_path):
    source, local = serve("https"), serve("http")
    source.redirects = {"/a.gguf": "/b.gguf", "/b.gguf": f"{local.url}/moved?signature=SECRET"}
    spec = confined(f'source = "{source.url}/a.gguf?token=SECRET"', tmp_path)
    with pytest.raises(Uninspected) as uninspected:
        await read_from_web({}, spec.source, 1, is_confined=True)
    with pytest.raises(ModelLoadFailed) as failed:
        await ModelStore(Catalogue(), tmp_path).file_of(spec)
    assert (source.paths, local.paths) == (["/a.gguf", "/b.gguf"] * 2, [])
    assert "SECRET" not in f"{uninspected.value} {failed.value}"


@pytest.mark.parametrize("confinement", ["1", ""])
def test_only_a_trusted_models_listing_follows_the_hub_to_the_workers_machine(serve, monkeypatch, confinement):
    hub, local = serve("https"), serve("http")
    hub.redirects = {"/api/models/o/r/tree/main": f"{local.url}/mirror"}
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    monkeypatch.setenv(CONFINED_VARIABLE, confinement)
    with pytest.raises(Uninspected):  # the mirror has no such repository
        top_level_files(HubFile(repository="o/r", revision="main", path=""))
    assert local.paths == ([] if confinement else ["/mirror"])


def test_every_spelling_of_a_local_address_is_refused():
    """Only the guard runs here. Nothing is sent."""
    guard = redirect_guard("https://source.example/a.gguf", is_confined=True)
    for host in ("localhost", "a.LOCALHOST.", "127.1", "2130706433", "0.0.0.0", "[::1]", "[::ffff:127.0.0.1]", "169.254.0.7", "[fe80::7]"):
        with pytest.raises(RedirectRefused):
            guard(f"https://{host}/")
    with pytest.raises(RedirectRefused):
        guard("http://source.example/")
    guard("https://192.0.2.1/")


async def test_a_failed_download_or_check_is_in_the_history_without_its_secrets(serve, tmp_path):
    url = serve("https").url.replace("//", "//me:SECRET@")
    entry = f'command = ["{sys.executable}", "{{port}}", "{{file}}"]\nsize = "1MB"\nsource'
    catalogue = f'[models.fetched]\n{entry} = "{url}/a.gguf?token=SECRET"\n[models.missing]\n{entry} = "path:missing.gguf"'
    async with worker_with(tmp_path, catalogue) as running:
        running.runtime.host.history.on_event = (events := []).append
        for model in ("fetched", "missing", "missing"):
            with pytest.raises(ModelLoadFailed) as failed:
                await complete(running, model)
            assert "SECRET" not in str(failed.value)
    assert [(event.model, event.event) for event in events] == [("fetched", "load_failed"), ("missing", "load_failed")]
    assert "403" in events[0].detail
    assert "SECRET" not in events[0].detail


@pytest.mark.parametrize(
    ("source", "link"),
    [
        ("m.gguf", "m.gguf"),
        ("m-00001-of-00002.gguf", "m-00002-of-00002.gguf"),
        ("m", "m/config.json"),
        ("m", "m/.deep/er/weights"),
        ("m", "shared/tokenizer.json"),
    ],
)
async def test_a_link_that_leads_outside_stops_the_load(tmp_path, source, link):
    models, outside = tmp_path / "models", write_tiny_gguf(tmp_path / "outside.gguf")
    for folder in ("m/.deep/er", "shared"):
        (models / folder).mkdir(parents=True)
    (models / "m/shared").symlink_to("../shared")
    (models / "shared/loop").symlink_to("../m")
    inside = write_tiny_gguf(models / "m-00001-of-00002.gguf")
    (models / link).symlink_to(inside)
    store, spec = ModelStore(Catalogue(), models), confined(f'preset = "vllm"\nsource = "path:{source}"', models)
    await store.file_of(spec)
    (models / link).unlink()
    (models / link).symlink_to(outside)
    for step in (store.check, store.file_of):
        with pytest.raises(ModelLoadFailed):
            await step(spec)
    await store.file_of(replace(spec, confined_to=()))


async def test_a_hub_repository_is_never_a_folder_beside_the_worker(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "private/weights").mkdir(parents=True)
    (tmp_path / "python").symlink_to(sys.executable)
    command = json.dumps(["./python", "-I", "-S", STAND_IN, "{port}", "{file}"])
    spec, store = confined(f'command = {command}\nsource = "hf:private/weights"\n{OFFLINE}', tmp_path), ModelStore(Catalogue(), tmp_path)
    engine = CommandEngine(EngineContext(files=store))
    try:
        facts = json.loads(await text_of(forward(await engine.load(spec))))
        folder = tmp_path / psutil.Process(facts["pid"]).cwd()
        assert (facts["argv"], list(folder.iterdir())) == (["private/weights"], [])
    finally:
        await engine.close()
    assert not folder.exists()
    with pytest.raises(ModelLoadFailed):  # as an adapter of one of the worker's own models, whose server starts beside the worker
        await AdapterFiles(store, HubCache({})).check(spec, replace(spec, confined_to=()))
