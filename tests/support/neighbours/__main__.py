from virtual_cluster.seeds import main


def prepare(_):
    from neighbours import run

    run.install()
    return run.play


main("neighbours", prepare)
