"""What a download prints once all of its bytes have arrived."""

import pytest

from roost.cli.storage.fetch_progress import DownloadProgress


def lines_for(source, done_each_second):
    lines = []
    progress = DownloadProgress("m", lines.append, source, iter(range(1000)).__next__)
    for done_bytes in done_each_second:
        progress.show("worker-1", done_bytes, 100)
    return lines


@pytest.mark.parametrize(("source", "converts"), [("hf:a/b", True), ("", True), ("hf:a/b-GGUF", False), ("hf:a/b/c.gguf", False)])
def test_a_conversion_is_announced_instead_of_the_finished_download(source, converts):
    download, *rest = lines_for(source, [50] + [100] * 60)
    assert "50 B" in download
    assert ["converting" in line for line in rest] == [converts] * 2


def test_a_model_that_is_ready_at_once_prints_nothing():
    assert lines_for("hf:a/b", [0, 100]) == []
