"""Residency with llama.cpp's router and MLServer. Each has two working models, and one whose file is corrupt."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest
from example_cluster import ONE_AT_A_TIME, WORKER, example, example_cluster, needs, ok, tensor
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import eventually, llama_router, mlserver, write_sklearn_model
from tiny_gguf import write_tiny_gguf

from roost.v1 import worker_pb2

pytestmark = [pytest.mark.slow, ONE_AT_A_TIME]
ROWS = {"iris": [6.3, 3.3, 6.0, 2.5], "wine": [14.23, 1.71, 2.43, 15.6, 127, 2.8, 3.06, 0.28, 2.29, 5.64, 1.04, 3.92, 1065], "broken": [0]}


@dataclass(frozen=True)
class Subject:
    """A running server. `in_memory`, `drop` and `load` go directly to it, and `request` goes through a cluster."""

    url: str
    catalogue: str
    models: tuple[str, str]
    memory_for_one: str
    request: Callable
    in_memory: Callable
    drop: Callable
    load: Callable


def broken_entry(url, residency):
    return f'\n[models.broken]\nengine = "openai"\nsource = "{url}/v1#broken"\nsize = "1MB"\noptions = {{ residency = "{residency}" }}\n'


def router(folder):
    (models := folder / "models").mkdir()
    write_tiny_gguf(models / "first.gguf")
    whole = write_tiny_gguf(models / "second.gguf", seed=2).read_bytes()
    (models / "broken.gguf").write_bytes(whole[: len(whole) // 2])
    with llama_router(folder, models, "--models-max", "0", "--threads", "1") as server:
        yield Subject(
            server.url,
            example("llama-cpp-router", {"http://127.0.0.1:8080": server.url}) + broken_entry(server.url, "llama-router"),
            ("first", "second"),
            "400MB",
            lambda roost, model: roost.chat(model),
            lambda: {model["id"] for model in server.get("/models")["data"] if model["status"]["value"] != "unloaded"},
            lambda model: server.post("/models/unload", model=model),
            lambda model: server.post("/models/load", model=model),
        )


def open_inference(folder):
    for name in ROWS:
        write_sklearn_model(folder / "models", name, is_corrupt=name == "broken")
    with mlserver(folder, folder / "models") as server:
        yield Subject(
            server.url,
            example("mlserver-residency", {"http://127.0.0.1:8080": server.url}) + broken_entry(server.url, "open-inference"),
            ("iris", "wine"),
            "150MB",
            lambda roost, model: roost.http.post(f"/v2/models/{model}/infer", json=tensor(ROWS[model])),
            lambda: {model["name"] for model in server.post("/v2/repository/index").json() if model["state"] == "READY"},
            lambda model: server.post(f"/v2/repository/models/{model}/unload"),
            lambda model: server.post(f"/v2/repository/models/{model}/load"),
        )


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(router, marks=needs("llama-server"), id="llama-router"),
        pytest.param(open_inference, marks=needs("mlserver"), id="mlserver"),
    ],
)
def subject(request, tmp_path_factory):
    yield from request.param(tmp_path_factory.mktemp("server"))


class TestWithMemoryForOneModel:
    @pytest.fixture(scope="class")
    @classmethod
    def roost(cls, subject, tmp_path_factory):
        # After a failed load, a child of llama.cpp's router sometimes hangs and stays "loading". Only the timeout ends that load.
        flags = ("--memory", subject.memory_for_one, "--load-timeout", "90")
        with example_cluster(tmp_path_factory.mktemp("cluster"), subject.catalogue, *flags) as roost:
            yield roost

    def test_a_request_loads_its_model_and_evicts_the_other(self, roost, subject):
        for model in subject.models * 2:
            ok(subject.request(roost, model))
            assert subject.in_memory() == roost.loaded() == {model}

    def test_a_model_that_the_server_drops_leaves_the_report_and_loads_again(self, roost, subject):
        model = subject.models[0]
        ok(subject.request(roost, model))
        subject.drop(model)
        eventually(lambda: model not in roost.loaded())
        ok(subject.request(roost, model))
        assert model in subject.in_memory()

    def test_a_failed_load_is_an_error_and_holds_no_memory(self, roost, subject):
        response = subject.request(roost, "broken")
        assert response.status_code >= 500, response.text
        assert "broken" in response.text
        assert "broken" in {model.name for model in roost.report().failing}
        assert "broken" not in subject.in_memory() | {model.name for model in roost.report().models}
        ok(subject.request(roost, subject.models[0]))


@pytest.mark.sweep(1)
def test_an_adopted_server_needs_no_catalogue(subject, tmp_path):
    with example_cluster(tmp_path, "", "--adopt", subject.url) as roost:
        assert set(roost.sizes()) == {*subject.models, "broken"}
        for model in subject.models:
            ok(subject.request(roost, model))
            assert model in roost.loaded()
            assert subject.in_memory() == roost.loaded()
        roost.stop_worker()
        assert subject.in_memory() == set()


@pytest.mark.parametrize("is_evicted", [False, True])
@pytest.mark.sweep(2)
def test_an_adopted_server_is_left_with_the_models_that_it_had(subject, tmp_path, is_evicted):
    found, other = subject.models
    subject.load(found)
    eventually(lambda: subject.in_memory() == {found})
    with example_cluster(tmp_path, "", "--adopt", subject.url) as roost:
        ok(subject.request(roost, found))
        if is_evicted:
            with roost.cluster.worker(WORKER) as stub:
                stub.UnloadModel(worker_pb2.WorkerUnloadModelRequest(model=found), timeout=HANG_TIMEOUT_S)
            ok(subject.request(roost, other))
        roost.stop_worker()
    assert subject.in_memory() == {found}
    subject.drop(found)
    eventually(lambda: not subject.in_memory())


@needs("llama-server")
def test_a_sleeping_model_of_the_router_answers_and_is_evicted(tmp_path):
    (models := tmp_path / "models").mkdir()
    for name in ("first", "second"):
        write_tiny_gguf(models / f"{name}.gguf")
    with llama_router(tmp_path, models, "--models-max", "0", "--threads", "1", "--sleep-idle-seconds", "1") as server:

        def status():
            return next(model["status"]["value"] for model in server.get("/models")["data"] if model["id"] == "first")

        with example_cluster(tmp_path, example("llama-cpp-router", {"http://127.0.0.1:8080": server.url}), "--memory", "400MB") as roost:
            ok(roost.chat("first"))
            eventually(lambda: status() == "sleeping")
            ok(roost.chat("first"))
            eventually(lambda: status() == "sleeping")
            ok(roost.chat("second"))
            assert status() == "unloaded"
