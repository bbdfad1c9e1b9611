"""The store keeps to its budget, and frees no large file on the event loop. The files are sparse."""

import os
import tempfile
import threading
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from roost.cluster.conversations import describe
from roost.cluster.prefix import hash_prompt
from roost.worker.conversations import files, store, transfer
from roost.worker.conversations.archive import ConversationArchive, archive_root, has_conversations
from roost.worker.conversations.matching import Conversation, Owner
from roost.worker.conversations.returns import ConversationUse
from roost.worker.core.jobs import OpenPrompt

GB = 10**9


@pytest.fixture
def waiting():
    return []


@pytest.fixture
def reads(monkeypatch):
    """The files whose checksums have been computed."""
    found = []
    monkeypatch.setattr("roost.worker.conversations.saved.checksum_of", lambda source: found.append(source) or os.close(source) or 0)
    return found


@pytest.fixture
def saving(tmp_path, monkeypatch, waiting, reads):
    monkeypatch.setattr(store, "FREE_BYTES", -(10**15))  # only the budget counts
    made = store.ConversationStore(tmp_path, 10 * GB, Mock(), AsyncMock(), Mock(), lambda: waiting)
    yield made
    made.close()


def conversation(name):
    text = name.encode() * 4000
    return Conversation(Owner("m", "f", name), text, 1000, 1000, turn=describe("m", name, hash_prompt(text)))


def begin(saving, name, size_bytes=4 * GB, **use):
    return saving.begin(conversation(name), 0.01, size_bytes, ConversationUse(**use))


def finish(saving, saved):
    with tempfile.TemporaryFile(dir=saving.folder) as file:
        file.truncate(saved.size_bytes)
        saving.finish(saved, os.dup(file.fileno()))
    return saved


async def test_saves_under_way_count_in_the_budget_until_they_end(saving):
    first, second = begin(saving, "a"), begin(saving, "b")
    assert not saving.has_space(conversation("c"), 4 * GB)
    saving.drop(first)
    saving.drop(first)
    assert saving.has_space(conversation("c"), 4 * GB)
    finish(saving, second)
    assert (saving.size_bytes, saving.reserved_bytes) == (4 * GB, 0)


async def test_a_conversation_may_take_the_whole_budget_and_replaces_its_earlier_turn(saving):
    for _ in range(2):
        assert saving.has_space(conversation("a"), 9 * GB)
        saved = finish(saving, begin(saving, "a", 9 * GB))
        assert list(saving) == [saved]


async def test_a_new_turn_takes_the_space_of_its_last_turn_before_that_of_an_older_conversation(saving):
    other = finish(saving, begin(saving, "b"))
    finish(saving, begin(saving, "a"))
    newest = finish(saving, begin(saving, "a"))
    assert list(saving) == [newest, other]


async def test_a_file_that_a_waiting_request_needs_stays_and_another_goes_or_the_save_is_skipped(saving, waiting):
    needed = finish(saving, begin(saving, "a"))
    finish(saving, begin(saving, "b"))
    hashes = hash_prompt(needed.conversation.text + b"next turn" * 100)
    waiting.append(OpenPrompt(describe("m", "a", hashes), hashes))
    newest = finish(saving, begin(saving, "c"))
    assert begin(saving, "d", 7 * GB) is None
    assert list(saving) == [newest, needed]


async def test_background_work_goes_first_and_displaces_no_foreground_conversation(saving):
    chat = finish(saving, begin(saving, "a"))
    finish(saving, begin(saving, "b", is_background=True))
    other = finish(saving, begin(saving, "c"))
    assert begin(saving, "d", is_background=True) is None
    assert list(saving) == [other, chat]


async def test_a_save_that_is_under_way_gives_way_only_to_a_more_recent_conversation(saving):
    begin(saving, "a", 6 * GB, began_at=2.0)
    assert begin(saving, "b", 6 * GB, began_at=1.0) is None
    newest = begin(saving, "c", 6 * GB, began_at=3.0)
    assert (list(saving), saving.reserved_bytes) == ([newest], 6 * GB)


async def test_a_background_save_that_is_under_way_gives_way_to_any_foreground_conversation(saving):
    begin(saving, "a", 6 * GB, began_at=2.0, is_background=True)
    chat = begin(saving, "b", 6 * GB, began_at=1.0)
    assert list(saving) == [chat]


async def test_of_two_conversations_that_take_turns_and_do_not_both_fit_one_stays(saving):
    first = finish(saving, begin(saving, "a", 6 * GB))
    second = finish(saving, begin(saving, "b", 6 * GB))
    second.used_at = first.used_at + 1
    assert begin(saving, "a", 6 * GB, previous_at=first.used_at) is None
    assert begin(saving, "a", 6 * GB, previous_at=second.used_at + 1) is not None  # the other has not come back since


async def test_a_file_of_this_run_is_not_read_for_a_restore_and_one_of_an_earlier_run_once(saving, tmp_path, reads):
    assert await saving.is_intact(finish(saving, begin(saving, "a")))
    assert not reads
    saving.open_archive()
    kept = begin(saving, "b", 1000)
    kept.path.write_bytes(bytes(1000))
    saving.finish(kept, os.open(kept.path, os.O_RDONLY))
    await saving.keep_all()
    saving.close()
    reads.clear()
    later = store.ConversationStore(tmp_path, GB, Mock(), AsyncMock(), Mock(), tuple)
    later.open_archive()
    assert [await later.is_intact(saved) for saved in list(later) * 2] == [True, True]
    assert len(reads) == 1
    later.close()


async def test_the_last_descriptor_of_a_file_is_closed_in_another_thread(saving, monkeypatch):
    saved, folder, close, closed_by = finish(saving, begin(saving, "a")), saving.new_folder(), os.close, []

    def watched(descriptor):
        if os.fstat(descriptor).st_size >= GB:
            closed_by.append(threading.current_thread())
        close(descriptor)

    monkeypatch.setattr(os, "close", watched)
    with folder.new_file() as path:
        for each in (path, folder.path / "half-written"):
            each.touch()
            os.truncate(each, 4 * GB)
    folder.close()
    saving.drop(saved)
    assert not list(saving.folder.iterdir())
    await files.wait_closed()
    assert len(closed_by) == 3
    assert threading.current_thread() not in closed_by


async def test_a_running_worker_deletes_the_expired_files_of_one_that_has_stopped(saving, tmp_path):
    archive_root(tmp_path).mkdir(mode=0o700)
    (folder := archive_root(tmp_path) / "2").mkdir()
    for name in ("old.kv", "new.kv"):
        (folder / name).write_bytes(b"kv")
    os.utime(folder / "old.kv", (0, 0))
    saving.expire()
    assert [path.name for path in folder.iterdir()] == ["new.kv"]


async def test_a_peer_gets_the_time_to_save_a_large_conversation(monkeypatch):
    limits = []

    def record(seconds):
        limits.append(seconds)
        return nullcontext()

    monkeypatch.setattr(transfer, "scaled_timeout", record)
    copier = transfer.ConversationTransfer("w", Mock(), AsyncMock(return_value={}), None)
    await copier.fetch("peer", Conversation(Owner("m", "f", ""), b"word" * 120_000), 0.01, 131_000)
    assert limits[0] > 120_000 * 131_000 / store.SLOW_BYTES_PER_S


def test_only_the_conversations_of_a_worker_that_has_ended_count_as_left(tmp_path, monkeypatch):
    root = archive_root(tmp_path)
    archive = ConversationArchive(root)
    archive.new_path().touch()
    assert not has_conversations(root)
    archive.close()
    assert has_conversations(root)
    monkeypatch.setattr(type(root), "glob", Mock(side_effect=PermissionError))
    assert not has_conversations(root)


async def test_an_earlier_turn_stays_while_another_replica_is_about_to_restore_it(saving):
    earlier = finish(saving, begin(saving, "a", GB))
    replica = Mock(files_to_restore=lambda: [earlier])
    saving.servers.add(replica)
    finish(saving, begin(saving, "a", GB))
    assert await saving.is_intact(earlier)

    saving.servers.remove(replica)
    latest = finish(saving, begin(saving, "a", GB))
    assert list(saving) == [latest]
