"""`roost models show` prints a model's fit once for all workers that share it."""

from roost.cli.output.model_fit import fit_json, fit_lines
from roost.v1.admin_pb2 import DeviceMemory, ModelFit

GB = 10**9
DEVICES = [DeviceMemory(is_gpu=True, weights_bytes=5 * GB, kv_cache_bytes=2 * GB, buffers_bytes=GB), DeviceMemory(weights_bytes=13 * GB)]


def test_equal_workers_share_a_table_that_says_what_goes_to_ram():
    fits = [ModelFit(worker=name, devices=DEVICES, slots=1, layers=48, gpu_layers=40, host_expert_bytes=11 * GB) for name in ("w1", "w2")]
    _, title, _, gpu, ram, rest = fit_lines(fits)
    assert "w1, w2" in title
    assert (gpu.split()[1::2], ram.split()[0]) == (["5.0", "2.0", "1.0", "8.0"], "RAM")
    assert ("8 of 48" in rest, "11.0 GB" in rest) == (True, True)


def test_a_server_with_unknown_parts_shows_only_totals():
    *_, gpu, ram = fit_lines([ModelFit(worker="w", devices=DEVICES, slots=64)])
    assert (gpu.split(), ram.split()) == (["GPU", "8.0", "GB"], ["RAM", "13.0", "GB"])


def test_a_worker_without_figures_is_named_only_if_it_has_a_problem():
    text = "\n".join(fit_lines([ModelFit(worker="older", problem="needs an upgrade"), ModelFit(worker="proxy")]))
    assert ("older" in text, "needs an upgrade" in text, "proxy" in text) == (True, True, False)


def test_json_has_numbers_and_every_field():
    shown = fit_json(ModelFit(devices=DEVICES))
    assert (shown["is_loaded"], shown["devices"][1]["weights_bytes"], shown["devices"][1]["kv_cache_bytes"]) == (False, 13 * GB, 0)


def test_slots_that_the_memory_cannot_hold_are_named():
    *_, lowered = fit_lines([ModelFit(worker="w", devices=DEVICES, slots=2, wanted_slots=8)])
    *_, whole = fit_lines([ModelFit(worker="w", devices=DEVICES, slots=8, wanted_slots=8)])
    assert ("2 of its 8" in lowered, "--memory" in lowered, whole.split()[0]) == (True, True, "RAM")


def test_a_server_that_was_not_seen_on_its_gpu_is_not_said_to_run_there():
    def text(device):
        fit = ModelFit(worker="w", is_loaded=True, layers=3, gpu_layers=3, device=device, devices=[DeviceMemory(is_gpu=True)])
        return "\n".join(fit_lines([fit]))

    assert "on GPUs" in text("gpu")
    assert "on GPUs" not in text("unknown")


def test_a_cache_that_can_grow_beside_a_fixed_context_is_named_with_its_limit():
    def title(cache_tokens):
        sizes = {"context_tokens": 2048, "max_context_tokens": 2048, "cache_tokens": cache_tokens, "max_cache_tokens": 8192}
        return list(fit_lines([ModelFit(worker="w", devices=DEVICES, slots=4, **sizes)]))[1]

    assert ("8,192" in title(2048), title(8192).count("8,192")) == (True, 1)
