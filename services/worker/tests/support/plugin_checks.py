"""Check the sleep plug-in in one process of vLLM's Python: `plugin_checks.py SITE FOLDER`. It exits with 0 if all hold."""

import os
import random
import sys

import torch
from stand_in_cuda import StandInCuda, new_worker

MIB = 2**20
cuda, randomness = StandInCuda(sys.argv[1]), random.Random(7)
worker = new_worker("roost")
backend = worker.sleep_mode_backend  # without the extension, only the entry point can have registered it
plugin = sys.modules["roost_sleep"]


def sums_of(words):
    return plugin.Checksums(torch.device("cuda", 0)).of([words.contiguous().view(-1).view(torch.uint8)])


def checksums_show_flips_and_moves():
    for words in (torch.randint(2**62, (512, 512)), torch.eye(512, dtype=torch.int64)):
        changes = [words.roll(1, 0), words.roll(1, 1), words.roll(1), -words]
        for position in (0, 2**18 - 1, *randomness.sample(range(2**18), 20)):
            changes.append(words.clone())
            changes[-1].view(-1)[position] ^= 1 << randomness.randrange(63)
        for rows, columns in (([1, 1], [2, 3]), ([1, 2], [3, 3]), ([1, 1, 2, 2], [3, 4, 3, 4])):  # such top bits cancel in a plain sum
            changes.append(words.clone())
            changes[-1][rows, columns] ^= -(2**63)
        assert sums_of(words)[0] not in sums_of(torch.stack(changes))


def batches_do_not_change_checksums():
    words = torch.randint(2**62, (5, 2**18))
    plugin.BATCH_BLOCKS = 2
    assert sums_of(words) == [sums_of(block)[0] for block in words]


def a_wake_restores_whatever_changed_and_whenever():
    """A chunk changes during the write and back, others between sleeps, and the pool grows."""
    memories = [cuda.allocate("weights", size * MIB) for size in (2, 70, 8)]
    for memory in memories:
        memory[:] = randomness.randbytes(len(memory))
    plugin.THREADS = plugin.MIN_THREADS = 2  # so that each uses its buffers again
    backend.obey("open", sys.argv[2])
    first, write = bytes(memories[2]), os.pwrite

    def write_and_change(descriptor, data, offset):
        memories[2][:6] = b"secret"
        assert b"secret" not in bytes(data)
        return write(descriptor, data[:MIB], offset)

    os.pwrite = write_and_change
    backend.obey("write", "")
    while backend.obey("status", "")["is_writing"]:
        os.sched_yield()
    os.pwrite = write
    memories[2][:] = first
    for turn in range(5):
        expected = [bytes(memory) for memory in memories]
        backend.suspend()
        if turn == 3:
            backend.resume(["kv_cache"])
        backend.resume(None)
        assert [bytes(memory) for memory in memories] == expected
        memories[turn % 2][turn] ^= 1
        if turn == 1:
            memories.append(cuda.allocate("weights", 2 * MIB))
            memories[-1][:5] = b"later"


checksums_show_flips_and_moves()
batches_do_not_change_checksums()
a_wake_restores_whatever_changed_and_whenever()
