"""A worker with default settings on stand-in GPUs, and catalogue entries of known sizes for it."""

import json
import sys

from server_worker import OFFLINE, STAND_IN, complete, stand_in, worker_with
from stand_in_gpus import MB
from tiny_gguf import write_tiny_gguf

CARD = 100 * MB  # 97 MB of it are for models, and each process takes 5 MB for its context
SMALL_CARD = 25 * MB  # holds about 25 blocks of `llama`


def gpu_worker(folder, catalogue, **settings):
    return worker_with(folder, catalogue, **{"memory": 0, **settings})


def llama(name, folder, blocks, more=""):
    """Return an entry for the real llama.cpp. Each block takes 0.7 MB with the KV cache of 4 slots."""
    more = more if "limits.parallel" in more else f"limits.parallel = 4\n{more}"
    return f'[models.{name}]\nsource = "path:{write_tiny_gguf(folder / f"{name}.gguf", blocks=blocks)}"\n{more}\n'


def server(name, folder, takes_mb, *faults, stated_mb=None, more=""):
    """Return an entry for a stand-in server that takes `takes_mb` of GPU memory. Its stated size is true unless `stated_mb` is given."""
    stated_mb = takes_mb if stated_mb is None else stated_mb
    return stand_in(name, folder, f"vram={takes_mb}", *faults, size=f"{stated_mb}MB" if stated_mb else "", more=more)


def preset(name, folder, kind, more="", source="hf:some/model"):
    """Return an entry whose preset starts a stand-in server in place of the real program."""
    program = folder / "program"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "{STAND_IN}" 0 "$@"\n')
    program.chmod(0o755)
    return f'[models.{name}]\npreset = "{kind}"\nsource = "{source}"\noptions.program = "{program}"\n{OFFLINE}\n{more}\n'


async def seen_by(running, model):
    """Return a stand-in server's arguments and environment."""
    return json.loads(await complete(running, model))


def holders(gpus):
    """Return the ids of the model processes on each card, from the ledger."""
    return [set(gpus.holders(card)) - {1} for card in range(len(gpus.cards))]


def pool(running, card):
    return running.reporter.state().pools[1 + card]


def footprint(running, model):
    return running.runtime.core.catalogue.get(model).footprint
