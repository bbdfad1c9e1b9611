"""Convert between the statuses of a worker's replicas and the one status that its report has for each model."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from roost.cluster.memory.pools import Footprint
from roost.cluster.replica import Replica
from roost.cluster.work import MAX_NUMBER, ModelWork
from roost.cluster.worker_state import AgentTasks, ModelStatus


def merged(replicas: Sequence[ModelStatus]) -> ModelStatus:
    """Return the status of a model with these replicas, of which there is at least one. It is ready if any of them is."""
    if len(replicas) == 1 and replicas[0].number == 1:
        return replicas[0]
    every = tuple(sorted(replicas, key=lambda each: each.number))
    serving = [each for each in every if each.is_ready] or every
    return ModelStatus(
        name=every[0].name,
        phase=serving[0].phase,
        size_bytes=sum([each.size_bytes for each in every]),
        in_flight=sum([each.in_flight for each in every]),
        queued=sum([each.queued for each in every]),
        ready_in_s=min([each.ready_in_s for each in serving]),
        is_pinned=any(each.is_pinned for each in every),
        max_parallel=sum([each.max_parallel for each in serving]),
        footprint=_on_all_gpus(every),
        background=sum([each.background for each in every]),
        is_protected=any(each.is_protected for each in every),
        tasks=_all_tasks([each.tasks for each in every if each.tasks is not None]),
        work=_as_one_server([each.work for each in serving if each.work is not None]),
        is_lone=all(each.is_lone for each in every),
        overdue_s=min([each.overdue_s for each in serving]),
        replicas=every,
    )


def replicas_of(status: ModelStatus) -> tuple[ModelStatus, ...]:
    """Return the status of each of a model's replicas on one worker."""
    return status.replicas or (status,)


def labelled(models: Mapping[str, ModelStatus]) -> list[tuple[str, ModelStatus]]:
    """Return a worker's replicas by model and number, each with the name to show. That has a number if the model has further ones."""
    ordered = sorted(models.values(), key=lambda each: each.name)
    return [(f"{each.name} #{one.number}" if each.replicas else each.name, one) for each in ordered for one in replicas_of(each)]


def replica_on(status: ModelStatus, card: int) -> tuple[str, ModelStatus]:
    """Return a model's replica on the GPU with this index, as `labelled` does."""
    on_card = [(label, each) for label, each in labelled({status.name: status}) if each.footprint and card in each.footprint.cards]
    return on_card[0] if on_card else (status.name, status)


def all_replicas(models: Mapping[str, ModelStatus]) -> Collection[ModelStatus]:
    """Return the status of each replica of a worker's models."""
    for status in models.values():
        if status.replicas:
            return [replica for each in models.values() for replica in replicas_of(each)]
    return models.values()


def find_replica(models: Mapping[str, ModelStatus], replica: Replica) -> ModelStatus | None:
    """Return the status of one replica of a worker's models, or None if the worker lacks it."""
    status = models.get(replica.model)
    if status is not None:
        for each in replicas_of(status):
            if each.number == replica.number:
                return each
    return None


def by_model(replicas: Iterable[ModelStatus]) -> dict[str, ModelStatus]:
    """Reverse `all_replicas`."""
    siblings: dict[str, list[ModelStatus]] = {}
    for status in replicas:
        siblings.setdefault(status.name, []).append(status)
    return {model: merged(each) for model, each in siblings.items()}


def _on_all_gpus(replicas: Sequence[ModelStatus]) -> Footprint | None:
    footprints = [each.footprint for each in replicas if each.footprint is not None]
    if not footprints:
        return None
    by_card: dict[int, int] = {}
    for footprint in footprints:
        for card, size_bytes in zip(footprint.cards, footprint.gpu_sizes, strict=False):
            by_card[card] = by_card.get(card, 0) + size_bytes
    return Footprint.of(list(by_card.values()), sum([each.host_bytes for each in footprints]), tuple(by_card))


def _all_tasks(tasks: Sequence[AgentTasks]) -> AgentTasks | None:
    if not tasks:
        return None
    return replace(tasks[0], announced=sum([each.announced for each in tasks]), inferred=sum([each.inferred for each in tasks]))


def _as_one_server(works: Sequence[ModelWork]) -> ModelWork | None:
    """Return the work that a new request would meet on the least busy server, with the caches of all."""
    if not works:
        return None
    return min(works)._replace(
        cache_tokens=min(int(MAX_NUMBER), sum([each.cache_tokens for each in works])),
        conversations=min(MAX_NUMBER, sum([each.conversations for each in works])),
        conversation_tokens=min(int(MAX_NUMBER), sum([each.conversation_tokens for each in works])),
    )
