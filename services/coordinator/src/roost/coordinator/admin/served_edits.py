"""Refuse an edit that would leave a served model with no worker."""

import asyncio
from collections.abc import Mapping
from typing import Final

from roost.cluster.config_entries import MODEL, ConfigEntry
from roost.cluster.errors import ChangeRefused
from roost.cluster.values import attributes
from roost.coordinator.admin.subscribers import WORKER, ConfigSubscriber, Subscribers
from roost.infra.catalogue_file import truncate_names
from roost.v1 import admin_pb2

ANSWER_S: Final = 5.0
ASKED_AT_ONCE: Final = 20  # workers; the first that would serve the entry ends the search


def is_served(subscribers: Subscribers, entry: ConfigEntry) -> bool:
    """Return whether a connected worker serves this model entry. One that has not confirmed the last change counts by its last receipt."""
    workers = [each for each in subscribers.connected(WORKER) if not subscribers.is_refusing(each)]
    return entry.kind == MODEL and any(not each.refusals.get(entry.name) for each in workers)


async def check_keeps_a_worker(subscribers: Subscribers, entry: ConfigEntry) -> None:
    """Raise ChangeRefused if every connected worker says that it would not serve the entry, or is a standby that could not take over.

    A worker that does not answer is no reason to accept an entry that the others refuse.
    """
    query = admin_pb2.WorkerQuery(objection_to=admin_pb2.ConfigEntry(**attributes(entry, "kind", "name", "settings_json", "details_json")))
    workers = subscribers.connected(WORKER)
    objections: dict[ConfigSubscriber, str] = {}
    silent: dict[ConfigSubscriber, str] = {}
    has_willing_standby = False
    is_server_kept = False
    for start in range(0, len(workers), ASKED_AT_ONCE):
        asked = workers[start : start + ASKED_AT_ONCE]
        answers = await asyncio.gather(*(subscribers.ask(each, query, ANSWER_S) for each in asked))
        for worker, answer in zip(asked, answers, strict=True):
            if answer.problem and not answer.text:
                silent[worker] = answer.problem
                continue
            if not (why := answer.text or worker.standby.get(entry.name)):
                return
            objections[worker] = why
            has_willing_standby |= not answer.text
            is_server_kept |= answer.keeps_server
    if objections and (is_server_kept or not has_willing_standby):
        raise _refusal(subscribers, entry.name, objections | silent)


def refusal_by_all(subscribers: Subscribers, name: str) -> ChangeRefused | None:
    """Return the error for a model whose stored entry every connected worker has refused, or else None."""
    workers = [each for each in subscribers.connected(WORKER) if not subscribers.is_refusing(each)]
    objections = {each: each.refusals.get(name, "") for each in workers}
    if not workers or not all(objections.values()) or any(map(subscribers.is_behind, workers)):
        return None
    return _refusal(subscribers, name, objections)


def _refusal(subscribers: Subscribers, name: str, objections: Mapping[ConfigSubscriber, str]) -> ChangeRefused:
    if subscribers.is_one_machine:
        why = "; ".join(objections.values())
        return ChangeRefused("settings", f"would stop {name} from running, so it keeps its settings ({why}); --force changes it anyway")
    by_reason: dict[str, list[str]] = {}
    for worker, why in objections.items():
        by_reason.setdefault(why, []).append(worker.hello.name)
    reasons = "; ".join(f"{', '.join(truncate_names(sorted(names)))}: {why}" for why, names in list(by_reason.items())[:5])
    return ChangeRefused("settings", f"would leave {name} with no worker, so it keeps its settings ({reasons}); --force changes it anyway")
