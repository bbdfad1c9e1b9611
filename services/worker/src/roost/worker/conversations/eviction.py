"""Choose the saved conversations that make space for another, or decide that it is not saved. No IO."""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from roost.cluster.conversations import ConversationIndex
from roost.worker.conversations.matching import Conversation
from roost.worker.conversations.returns import ConversationUse
from roost.worker.conversations.saved import SavedConversation
from roost.worker.core.jobs import OpenPrompt


class Newcomer(NamedTuple):
    """A conversation that is about to be saved."""

    conversation: Conversation
    use: ConversationUse


def needed_by(prompts: Iterable[OpenPrompt], files: Sequence[SavedConversation]) -> list[SavedConversation]:
    """Return the file that each of the prompts shares most with."""
    index = ConversationIndex()
    for at, file in enumerate(files):
        if file.conversation.turn is not None:
            index.add(file.conversation.turn, worker=str(at))
    matches = (next(index.matches(turn.model, turn.tenant, hashes), None) for turn, hashes in prompts)
    return [files[int(match.worker)] for match in matches if match is not None]


def choose_victims(
    files: Sequence[SavedConversation], needed: Collection[SavedConversation], newcomer: Newcomer, excess_bytes: int, excess_files: int
) -> list[SavedConversation] | None:
    """Return the files that free this much, or None if the newcomer may not displace enough. `files` are in LRU order.

    Its own earlier turns go first, then background work, and then the least recently used. The `needed` files stay.
    """
    victims = [file for file in files if file.file >= 0 and newcomer.conversation.replaces(file.conversation)]
    others = [file for file in files if file not in victims and file not in needed and _may_displace(newcomer.use, file)]
    others.sort(key=lambda file: not file.use.is_background)
    freed_bytes = sum(file.size_bytes for file in victims)
    for file in others:
        if freed_bytes >= excess_bytes and len(victims) >= excess_files:
            break
        victims.append(file)
        freed_bytes += file.size_bytes
    return victims if freed_bytes >= excess_bytes and len(victims) >= excess_files else None


def _may_displace(use: ConversationUse, file: SavedConversation) -> bool:
    if use.is_background != file.use.is_background:
        return file.use.is_background
    # Of the conversations that lose their slots together, the most recent are written, whichever comes first.
    if file.file < 0 and (use.began_at is None or file.use.began_at is None or file.use.began_at > use.began_at):
        return False
    if use.previous_at is None or use.is_paused:
        return True
    # A file that was used between the newcomer's last two turns is likely to be needed before its next one. Under plain LRU,
    # conversations that take turns and do not all fit would each evict the one that comes next.
    return file.used_at < use.previous_at
