"""The real Inspect AI sweeps 4 GGUF models as flex work, with memory for 2, while a chat goes on."""

import json
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import ONE_AT_A_TIME, example_cluster, needs, ok
from installed_servers import SEARCH_PATH
from local_cluster import clean_environment

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [pytest.mark.slow, needs_xllamacpp, needs("inspect"), ONE_AT_A_TIME]
SWEPT = ("smollm2-135m", "smollm2-135m-q4_k_m", "smollm2-135m-q4_0", "smollm2-135m-q6_k")
TASK = """
from inspect_ai import Task, task
from inspect_ai.dataset import Sample
from inspect_ai.scorer import includes

@task
def sums():
    return Task([Sample(f"What is {n} + 1?", target=str(n + 1)) for n in range(3)], scorer=includes())
"""


@pytest.mark.sweep(0)
def test_inspect_sweeps_four_models_beside_a_chat(tmp_path):
    builtin = builtin_catalogue()
    store = ModelStore(builtin, Path("~/.cache/roost/models").expanduser())
    files = {name: store.prepare(builtin.get(name), print) for name in SWEPT}
    shutil.copy(files[SWEPT[0]], tmp_path / "chat.gguf")
    entry = '[models.{}]\nsource = "path:{}"\nlimits = {{ parallel = 2, context_tokens = 512 }}\n'
    catalogue = "".join(entry.format(name, path) for name, path in (files | {"chat": tmp_path / "chat.gguf"}).items())
    (tmp_path / "sums.py").write_text(TASK)
    with example_cluster(tmp_path, catalogue) as roost:
        largest = max(roost.sizes().values())
        roost.stop_worker()
        roost.start_worker(f"--memory={round(2.2 * largest)}", "--protect=3600")
        ok(roost.chat("chat"))
        environment = clean_environment() | {"ROOST_BASE_URL": f"{roost.http.base_url}/v1", "ROOST_API_KEY": "none", "HOME": str(tmp_path)}
        command = [shutil.which("inspect", path=SEARCH_PATH), "eval", "sums.py", "--max-tokens=8", "--log-format=json", "--display=plain"]
        command += ["--model", ",".join(f"openai-api/roost/{name}" for name in SWEPT), "--generate-config=flex.yaml", "--max-retries=0"]
        (tmp_path / "flex.yaml").write_text("extra_body:\n  service_tier: flex\n")
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as sweep:
            while sweep.poll() is None:
                assert ok(response := roost.chat("chat"))
                assert response.headers["x-roost-action"] == "serve"
                with suppress(subprocess.TimeoutExpired):
                    sweep.wait(5)
        assert sweep.returncode == 0
        assert len(roost.loaded()) == 2
        assert roost.report().cache.loads == 1 + len(SWEPT)
    logs = [json.loads(path.read_text()) for path in (tmp_path / "logs").glob("*sums*.json")]
    assert [(log["status"], log["results"]["completed_samples"]) for log in logs] == [("success", 3)] * len(SWEPT)
