"""`roost models --all` tells models apart that look alike."""

import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from managed_cluster import managed_cluster
from tiny_gguf import write_tiny_gguf

from roost.cluster.models.builtin_models import EXTENDED, marked_builtin_catalogue


@pytest.mark.slow
@needs_xllamacpp
def test_an_unusable_model_is_marked_and_an_unbuilt_quantization_has_its_stated_size(tmp_path):
    (tmp_path / "models.toml").write_text(
        f'[models.whole]\nsource = "path:{write_tiny_gguf(tmp_path / "m.gguf")}"\n'
        '[models.small]\nsource = "quantize:whole:Q4_0"\nsize = "1kB"\n'
        f'[models.absent]\nsource = "path:{tmp_path}/absent.gguf"\nsize = "1MB"\n'
    )
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("a", f"--models={tmp_path / 'models.toml'}")
        eventually(lambda: "whole" in cluster.roost("models"))
        unusable = [model["name"] for model in cluster.roost_json("models", "--all")["models"] if model["cannot_run"]]
        rows = {line.split()[0]: line for line in cluster.roost("models", "--all").splitlines() if line.strip()}
    assert "absent" in unusable
    assert ["cannot run" in rows[name] for name in ("absent", "whole")] == [True, False]
    assert " 1.0 kB" in rows["small"]


def test_a_workers_default_list_has_the_marker_by_which_older_schedulers_hide_its_simulated_models():
    assert EXTENDED in marked_builtin_catalogue()
