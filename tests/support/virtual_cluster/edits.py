"""The operator's changes of models and keys. A change that is confirmed without a warning must be in effect at once, everywhere."""

import asyncio
import itertools
from contextlib import suppress

from roost.cluster.config_entries import KEY, MODEL
from roost.cluster.errors import ChangeRefused, InvalidField, RoostError
from virtual_cluster.loop import clock
from virtual_cluster.users import INSTRUCTIONS, chat_body

HELLO = [{"role": "user", "content": "Hello"}]
UNKNOWN_MODEL, UNKNOWN_KEY = "model_not_found", "invalid_api_key"


class Operator:
    def __init__(self, world, client, file_text):
        self._world, self._client, self._admin = world, client, client.admin
        self._file_text = file_text
        self._entry = {"source": f"path:{world.cluster.weights}"}
        self._numbers = itertools.count()

    async def add_key(self, name):
        """Give a new tenant a key of the same name."""
        written = await self._admin.put(KEY, name, {"tenant": name})
        self._world.secrets[name] = written.secret
        return written

    async def run(self):
        world = self._world
        while await world.pause(8 * world.pace):
            edit = world.rng.choice((self._use_a_key, self._use_a_model, self._use_a_model, self._move_a_model))
            began_at = clock.now
            try:
                await edit(f"new-{next(self._numbers)}")
            except RoostError as error:
                world.check(not world.is_calm(began_at), "a change is made", f"{edit.__name__}: {error!r}")

    async def _ask(self, key, model, messages=HELLO):
        return await self._world.send(key, "POST", "chat/completions", chat_body(model, messages))

    async def _use_a_key(self, name):
        world = self._world
        if not (await self.add_key(name)).warnings:
            call = await self._ask(name, "short", [INSTRUCTIONS, *HELLO])
            world.check(call.error != UNKNOWN_KEY, "a confirmed change is in effect", f"a new key: {call}")
            if world.check_served(call) and world.is_calm(call.began_at):  # or it may have found its own first attempt
                world.check(call.tokens[1] < 16, "tenants stay apart", f"{call} has {call.tokens[1]} cached tokens")
        if not await self._admin.delete(KEY, name):
            call = await self._ask(name, "short")
            world.check(call.error, "a confirmed change is in effect", f"a revoked key: {call}")

    async def _check_known(self, name, written):
        is_served = written.entry.workers and not written.warnings
        self._world.check(is_served or not self._world.is_calm(clock.now - 30), "a confirmed change is in effect", f"{name}: {written}")
        if not is_served:
            return
        call = await self._ask("ada", name)
        self._world.check(
            call.error != UNKNOWN_MODEL or self._may_ask_a_sidecar(call), "a confirmed change is in effect", f"{name}: {call}"
        )
        if call.error != UNKNOWN_MODEL:
            self._world.check_served(call)

    def _may_ask_a_sidecar(self, call):
        """A gateway does that for a while after it has found the coordinator slow, and no write waits for gossip."""
        return self._world.cluster.sidecars and (asyncio.get_running_loop().roughness or not self._world.is_calm(call.began_at))

    async def _use_a_model(self, name):
        world, admin = self._world, self._admin
        written = await admin.put(MODEL, name, self._entry)
        await self._check_known(name, written)
        written = await admin.put(MODEL, name, {**self._entry, "aliases": [f"{name}-alias"]}, revision=written.entry.revision)
        await self._check_known(f"{name}-alias", written)
        await self._try_to_break(name, written)
        if not await admin.delete(MODEL, name):
            call = await self._ask("ada", name)
            world.check(call.error or self._may_ask_a_sidecar(call), "a confirmed change is in effect", f"{name} is removed: {call}")

    async def _try_to_break(self, name, written):
        """A change that no worker could serve is refused, also if the workers lag."""
        world, began_at = self._world, clock.now
        with suppress(ChangeRefused):
            missing = {"source": f"path:{world.cluster.weights.with_name('missing.gguf')}"}
            broken = await self._admin.put(MODEL, name, missing, revision=written.entry.revision)
            world.check(broken.warnings and not world.is_calm(began_at), "a change that would stop a model is refused", name)

    async def _move_a_model(self, name):
        """Move an entry from the file to the database, as soon as the coordinator allows that."""
        world, admin, cluster = self._world, self._admin, self._world.cluster
        cluster.write_models(f'{self._file_text}[models.{name}]\nsource = "{self._entry["source"]}"\n')
        try:
            await asyncio.sleep(world.rng.uniform(5, 7))
        finally:
            cluster.write_models(self._file_text)
        written = None
        while written is None and await world.pause(0.2):
            with suppress(InvalidField):  # the file still has it
                written = await admin.put(MODEL, name, {**self._entry, "aliases": [f"{name}-alias"]})
        if written is not None:
            await self._check_known(f"{name}-alias", written)
            await admin.delete(MODEL, name)
