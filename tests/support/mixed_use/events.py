"""What happens to a deployment while its clients run. Each event blocks until all is repaired, and states which errors it explains."""

import shutil
import signal
import time
from contextlib import suppress

import fork_server
import psutil
from stand_in_gpus import MB

from mixed_use.apis import UNREACHABLE
from mixed_use.deployments import DISK_BYTES
from mixed_use.models import PULLED

DAY_S = 86_400
# Anthropic's and Ollama's errors have no code, so a status stands beside each.
NO_GATEWAY = (UNREACHABLE, "server_stopping", "503")
INTERRUPTED = ("generation_interrupted",)  # a rerun may differ at a near tie, and a sampled one is not tried
NOT_FOUND = ("model_not_found", "unknown_model", "404", "no_workers", "model_load_failed", "503")
NO_KEY = ("invalid_api_key", "not_identified", "401")
KILLED_LOAD = "(could not be loaded|load failed).* killed by SIGKILL"
FAILED_LOAD_S = 10.0


def stop_process(run, rng):
    _end_process(run, rng, signal.SIGTERM)


def kill_process(run, rng):
    _end_process(run, rng, signal.SIGKILL)


def _end_process(run, rng, number):
    deployment = run.deployment
    name = rng.choice(sorted(deployment.processes))
    is_gateway, is_killed = name == deployment.gateway, number == signal.SIGKILL
    errors = INTERRUPTED if is_killed and name in deployment.workers else ()
    if is_gateway:
        errors = NO_GATEWAY
    with run.history.during(f"{number.name} for {name}", errors, breaks_streams=not is_gateway, loses_records=is_gateway and is_killed):
        deployment.processes[name].end(number)
        time.sleep(rng.uniform(0.0, 1.0))
        deployment.processes[name].start()
        deployment.wait_until_whole()


def kill_model(run, rng):
    if processes := run.deployment.model_processes():
        # A process that dies while it loads fails the requests that wait for it, and those in the backoff that follows.
        failed_load = run.history.begin("a load may fail", cause=KILLED_LOAD)
        failed_load.ended_at = failed_load.began_at + FAILED_LOAD_S
        with run.history.during("kill a model's process", INTERRUPTED, breaks_streams=True), suppress(psutil.Error):
            rng.choice(processes).kill()
            time.sleep(1)


def edit_file(run, rng):
    settings = rng.choice(["", "limits.parallel = 1", "limits.parallel = 2", "idle_unload_s = 1", "options.batch_tokens = 256"])
    with run.history.during(f"edit models.toml: {settings}"):
        run.deployment.write_catalogue(settings)
        time.sleep(2)


def edit_entry(run, rng):
    changed = rng.choice([{}, {"limits": {"parallel": 1}}, {"limits": {"parallel": 6}}, {"idle_unload_s": 1}, {"min_copies": 1}])

    async def put(client):
        entry = await client.admin.get("model", "added")
        await client.admin.put("model", "added", {"source": entry.settings["source"], **changed}, revision=entry.revision)

    with run.history.during(f"edit the added model: {changed}"):
        run.deployment.call(put)


def _roost(run, *words):
    deployment = run.deployment
    done = fork_server.run("roost.cli", *map(str, words), environment=deployment.environment)
    assert done.returncode == 0, f"roost {words}: {done.stdout}{done.stderr}"


def pull_or_remove(run, _):
    if run.absence is None:
        run.absence = run.history.begin("remove the pulled model", NOT_FOUND, model=PULLED)
        _roost(run, "models", "remove", PULLED)
    else:
        with run.history.during("pull"):
            _roost(run, "pull", f"hf:{PULLED}")
        run.absence.ended_at = time.monotonic()
        run.absence = None


def revoke_key(run, _):
    name = run.revocable_key
    run.history.begin(f"revoke {name}", NO_KEY, key=name)
    run.deployment.call(lambda client: client.admin.delete("key", name))
    run.revoked_at[name] = time.monotonic()
    time.sleep(1)
    run.add_revocable_key()


def take_gpu_memory(run, rng):
    if not run.deployment.gpus:
        return
    worker, gpus = rng.choice(sorted(run.deployment.gpus.items()))
    free_bytes = gpus.cards[0]["total"] - gpus.used(0)
    taken_bytes = max(0, free_bytes - rng.choice([0, 10 * MB]))
    with run.history.during(f"another program takes {taken_bytes // MB} MB of the GPU of {worker}"):
        gpus.take(0, taken_bytes)
        time.sleep(rng.uniform(1.0, 4.0))
        gpus.take(0, 0)


def fill_disk(run, rng):
    if not run.deployment.is_mounted:
        return
    filler = run.deployment.disk / "filler"
    with run.history.during("the disk is full", loses_records=True):
        run.deployment.resize_disk(shutil.disk_usage(run.deployment.disk).used + 50 * MB)
        with suppress(OSError), filler.open("wb", buffering=0) as file:
            while file.write(bytes(MB)):
                pass
        time.sleep(rng.uniform(1.0, 4.0))
        filler.unlink()
        run.deployment.resize_disk(DISK_BYTES)
        run.deployment.wait_until_whole()


def midnight(run, _):
    with run.history.during("midnight") as circumstance:
        run.midnights.append(circumstance)
        run.deployment.move_clock_to((run.deployment.wall_s() // DAY_S + 1) * DAY_S - 0.5)
        time.sleep(1)


EVENTS = (stop_process, kill_process, kill_process, kill_model, edit_file, edit_entry, pull_or_remove, pull_or_remove, revoke_key)
EVENTS += (take_gpu_memory, fill_disk, midnight)
