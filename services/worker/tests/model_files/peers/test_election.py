"""Electing the one worker that downloads a file."""

import random

import pytest

from roost.worker.model_files.peers.election import DownloadElection, FileState, PeerFile


@pytest.mark.parametrize("seed", range(30))
def test_one_worker_is_elected_however_the_queries_interleave(seed):
    rng, elections = random.Random(seed), {name: DownloadElection(name, 30.0) for name in "abcd"}
    responses = {name: {} for name in elections}  # a worker joins with its first step
    joined = set()
    for _ in range(2000):
        name = rng.choice("abcd")
        joined.add(name)
        if elections[name].state is FileState.DOWNLOADING:
            continue
        if peers := sorted(elections.keys() - responses[name].keys() - {name}):
            peer = rng.choice(peers)
            responses[name][peer] = PeerFile(elections[peer].state if peer in joined else FileState.ABSENT)
        else:
            elections[name].update(responses[name], 0.0)
            responses[name] = {}
    assert [each.state for each in elections.values()].count(FileState.DOWNLOADING) == 1


def test_a_worker_takes_over_from_a_peer_whose_download_stalls():
    election = DownloadElection("b", 30.0)
    for now, steps in ((0, 1), (25, 2), (50, 2)):
        assert election.update({"a": PeerFile(FileState.DOWNLOADING, steps)}, now).keys() == {"a"}
    election.update({"a": None}, 56)
    election.update({"a": PeerFile(FileState.DOWNLOADING, 2)}, 57)
    assert election.state is FileState.DOWNLOADING
