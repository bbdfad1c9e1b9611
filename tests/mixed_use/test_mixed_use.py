"""A day of mixed use in a minute: seeded rounds of clients and events, on real processes and the real llama.cpp with tiny models.

The GPUs and the hub are stand-ins. A seed fixes what the clients and events do, but not their timing. ROOST_TEST_SEEDS=100-119 runs others.
"""

import os
import random

import pytest
from engine_subjects import needs_xllamacpp
from llama_meter import needs_meter
from mixed_use.deployments import HybridCluster, OneMachine
from mixed_use.models import PlainServers, write_models
from mixed_use.run import Run
from stub_hub import stub_hub

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), needs_xllamacpp, needs_meter]
ROUNDS = 5
SHORT_ROUNDS = 2


def seeds():
    first, _, last = os.environ.get("ROOST_TEST_SEEDS", "1-2").partition("-")
    return range(int(first), int(last or first) + 1)


@pytest.mark.parametrize("seed", seeds())
@pytest.mark.sweep(1)
def test_every_request_ends_well_and_all_limits_hold(tmp_path, pytestconfig, seed):
    kind = HybridCluster if seed % 2 else OneMachine
    has_gpus = random.Random(seed).random() < 0.5
    write_models(models := tmp_path / "models")
    with stub_hub() as hub, PlainServers(models) as plain, kind(tmp_path, models, hub, has_gpus=has_gpus) as deployment:
        hub.publish("org/pulled-GGUF", "pulled-Q8_0.gguf", (models / "moe.gguf").read_bytes())
        run = Run(seed, deployment, plain)
        try:
            run.set_up()
            run.play_scenes()
            run.play_rounds(SHORT_ROUNDS if pytestconfig.getoption("short_sweeps") else ROUNDS)
            run.finish()
        except BaseException:
            print(f"ROOST_TEST_SEEDS={seed}: {kind.__name__}, with {len(deployment.gpus)} GPUs. The logs are in {tmp_path}")
            print("\n".join(run.history.lines()))
            raise
