from functools import partial

from virtual_cluster.seeds import main


def prepare(shared):
    from tiny_gguf import write_tiny_gguf

    from virtual_cluster.run import play

    return partial(play, weights=write_tiny_gguf(shared / "weights.gguf", trained=4096))


main("virtual_cluster", prepare)
