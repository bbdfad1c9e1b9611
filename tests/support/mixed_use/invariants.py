"""What must hold whatever has happened. Each function yields a line for each violation."""

import json
import math
from collections import Counter
from contextlib import suppress
from pathlib import Path

from mixed_use.apis import CANCELLED
from mixed_use.deployments import CONVERSATION_BYTES, GPU_BYTES, GPU_SHARE
from mixed_use.models import FILE_WORDS, FILES, WRITER, WRITER_TEXT, WRITER_TOKENS
from roost.v1.records_pb2 import RecordFilter

QUOTA_TOKENS = 1500
SCOPE = ("dense", "hybrid")
FORBIDDEN = ("not_allowed", "403")
OVER_QUOTA = ("insufficient_quota", "quota_exceeded", "429")
TIMED_OUT = ("timed_out", "deadline_impossible", "504")
MAX_BACKGROUND_RUNS = 10  # of one request, which is run again if it gives way before it has any text
CONVERSATIONS = ".slots-*"
UNFINISHED_FILES = (CONVERSATIONS, "*.fetching", "*.partial", "*.tmp", "*.damaged")


def _is_expected(request):
    """Return whether the request has brought its error on itself."""
    if request.key == "scoped" and request.model not in SCOPE and request.error in FORBIDDEN:
        return True
    if request.key == "quota" and request.error in OVER_QUOTA and "quota" in request.message:
        return True
    return request.error == CANCELLED or bool(request.timeout_s and request.error in TIMED_OUT)


def output_tokens(request):
    return WRITER_TOKENS if request.model == WRITER else request.max_tokens


def whole_tokens(request):
    """Return about the most that a request computes without any cache."""
    texts = [request.prompt, *(each["content"] or "" for each in request.messages)]
    prompt_tokens = sum(len(each) if request.model == WRITER else len(each.split()) + 20 for each in texts)
    return prompt_tokens + output_tokens(request) + 100


def check_ending(run, request):
    if request.error:
        if not (_is_expected(request) or any(each.explains(request) for each in run.history.circumstances)):
            yield "nothing explains this error"
        return
    if request.model == WRITER:
        if (request.text.strip(), json.loads(request.arguments or "{}")) != (WRITER_TEXT, {"text": "".join(FILE_WORDS)}):
            yield "the answer is not the model's"
    elif len(request.text.split()) != request.max_tokens and not request.extra:  # under a grammar, only its record has its length
        yield "the answer is not whole"
    if request.key == "scoped" and request.model not in SCOPE:
        yield "the key may not use this model"
    if request.sent_at > run.revoked_at.get(request.key, math.inf):
        yield "the key was revoked"


def check_answer(run, request):
    """Compare with plain llama.cpp, and note the prompt's tokens. An answer that broke off must be right as far as it goes."""
    if request.vector:
        if math.dist(request.vector, run.plain.embedding(request.prompt)) > 0.01:
            yield "the vector differs from llama.cpp's"
    elif request.text and request.is_sampled:
        run.prompt_tokens[request.id], _ = run.plain.judge(request.model, request, [])
    elif request.text:
        verdicts = []
        for file in FILES[request.model]:
            run.prompt_tokens[request.id], why = run.plain.judge(file, request, request.text.split())
            if not why:
                return
            verdicts.append(why)
        yield "; ".join(verdicts)


def check_quota(run):
    """Yield the requests that were served although those before them had used the day's quota."""
    history = run.history
    served = [each for each in history.requests if each.key == "quota" and not each.error and each.id in run.prompt_tokens]
    for request in served:
        past = [each for each in run.midnights if each.began_at <= request.ended_at]
        losses = [each for each in history.circumstances if each.loses_records and each.began_at <= request.ended_at]
        since = max((each.ended_at for each in (*past, *losses)), default=0.0)
        before = [each for each in served if since < each.sent_at and each.ended_at < request.sent_at]
        if (used := sum(run.prompt_tokens[each.id] + each.max_tokens for each in before)) >= QUOTA_TOKENS:
            yield f"{request}: its key had used {used} tokens"


def read_records(run):
    async def read(client):
        return [each async for each in client.records.requests(RecordFilter())], await client.records.usage(RecordFilter(), by=["key"])

    return run.deployment.call(read)


def unrecorded(run, records):
    """Return the served requests that have no record, although nothing that loses records has happened in their round."""
    recorded = {each.request_id for each in records}
    losses = [each for each in run.history.circumstances if each.loses_records]
    served = [each for each in run.history.requests if not each.error and each.api != "batch" and each.id not in recorded]
    return [each for each in served if not any(loss.overlaps(each.sent_at, run.round_ends[each.id]) for loss in losses)]


def check_usage(run, records, totals):
    counts = Counter(each.request_id for each in records)
    by_id = {each.request_id: each for each in records}
    for request in unrecorded(run, records):
        yield f"{request}: it has no record"
    for request in run.history.requests:
        if counts[request.id] > 1:
            yield f"{request}: it has {counts[request.id]} records"
        record = by_id.get(request.id)
        if record is None or request.id not in run.prompt_tokens:
            continue
        if record.outcome == "gateway_lost" and any(each.loses_records for each in run.history.circumstances):
            continue  # its last report, which is an estimate
        if request.error:
            if not request.is_background and record.output_tokens > output_tokens(request):
                yield f"{request}: it has failed, and {record.output_tokens} output tokens were recorded"
            continue
        recorded = record.prompt_tokens, record.output_tokens
        done = run.prompt_tokens[request.id], output_tokens(request)
        was_rerun = request.is_background and all(
            own <= each <= MAX_BACKGROUND_RUNS * own for each, own in zip(recorded, done, strict=True)
        )
        if record.key != request.key or (recorded != done and not was_rerun):
            yield f"{request}: {done} tokens were recorded as {recorded} for {record.key}, with estimate={record.is_estimate}"
    sums = Counter()
    for each in records:
        sums[each.key] += each.prompt_tokens + each.output_tokens
    if +sums != +Counter({each.key: each.prompt_tokens + each.output_tokens for each in totals}):
        yield f"the daily totals {totals} are not the records' sums {sums}"


def check_gpus(deployment):
    for name, gpus in deployment.gpus.items():
        used_bytes = sum(size for pid, size in gpus.holders(0).items() if pid != 1)
        if used_bytes > GPU_SHARE * GPU_BYTES:
            yield f"the models of {name} hold {used_bytes} bytes of its GPU"


def check_budgets(deployment):
    for worker in deployment.call(lambda client: client.state()).workers:
        state = worker.state
        if sum(model.size_bytes for model in state.models.values()) > state.memory_capacity_bytes:
            yield f"{state.node_id} is over its memory: {state.models}"
    for name in deployment.workers:
        if (size_bytes := _saved_bytes(deployment, name)) > CONVERSATION_BYTES:
            yield f"the conversations of {name} take {size_bytes} bytes"


def _saved_bytes(deployment, worker):
    """Return the size of a worker's saved conversations. They are open files without a name, which only Linux lists."""
    process = deployment.processes.get(worker) or deployment.processes[deployment.gateway]
    sizes = {}
    for link in Path(f"/proc/{process.popen.pid}/fd").glob("*"):
        with suppress(FileNotFoundError):
            if link.readlink().parent.match(CONVERSATIONS):
                found = link.stat()
                sizes[found.st_ino] = found.st_size
    return sum(sizes.values())


def check_nothing_is_left(deployment):
    left = [*(deployment.folder / "temporary").iterdir(), *(path for each in UNFINISHED_FILES for path in deployment.disk.rglob(each))]
    for path in left:
        yield f"{path} was left behind"
    for line in deployment.logs().splitlines():
        if "Traceback" in line or "internal error" in line:
            yield f"a log has: {line[:300]}"
