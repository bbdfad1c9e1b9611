"""For seeded random events with sleeping models and fetches: no pool is ever over budget, and no request starves."""

from contextlib import suppress

import pytest
from pool_driver import GPU_BYTES, HOST_BYTES, NAMES, QUEUE, SLOTS, TENANTS, PoolDriver, holding, seeds

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.models.tiers import StorageTier
from roost.worker.core.cache.residency import Park, Parking, Stage, StartFetch, StopFetch
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.tiers import ModelFiles


class TierDriver(PoolDriver):
    """Every model that runs on GPUs can sleep, and keeps 10 bytes of each GPU and 20 of the host. `parking` applies on 1 GPU."""

    def __init__(self, seed, parking=None):
        super().__init__(seed)
        self.parking, self.parks, self.starts = parking, 0, []
        self.fetching, self.fetched, self.wakes = [], 0, 0
        self.reports = ReportBuilder(self.core, epoch=1)

    def other_effect(self, effect):
        match effect:
            case StartFetch(residency):
                assert residency.model not in [each.model for each in (*self.fetching, *self.held)]
                self.fetching.append(residency)
            case StopFetch(residency):
                self.fetching.remove(residency)
            case Park(residency):
                self.parks += 1
                self.closing.append(residency)

    def is_in_progress(self):
        return super().is_in_progress() or self.fetching

    def start(self, residency):
        if residency in self.held:
            self.held.remove(residency)
            self.wakes += 1
        else:
            self.starts.append(residency.model)
        super().start(residency)

    def end_load(self):
        if self.fetching and self.rng.random() < 0.5:
            self.fetched += 1
            self.core.fetches.fetched(self.take(self.fetching), 1, self.now)
        elif self.loading:
            residency = self.take(self.loading)
            asleep = holding(residency.footprint._replace(gpu_bytes=10, host_bytes=20)) if residency.footprint.gpus else None
            residency.parking = self.parking if residency.footprint.gpus == 1 else None
            residency.keeps_ram = self.parking is not None
            residency.asleep = residency.asleep or asleep
            self.core.lifecycle.loaded(residency, 2, self.now)

    def end_close(self):
        if going_to_sleep := [each for each in self.closing if each.awake is not None]:
            self.closing.remove(residency := going_to_sleep[0])
            self.core.lifecycle.slept(residency, residency.asleep or residency.holding, self.now)
        else:
            super().end_close()

    def park_unlikely(self):
        self.core.lifecycle.park_unlikely(self.now)

    def fail_sleep(self):
        super().end_close()

    def lose_sleeper(self):
        with suppress(StopIteration):
            self.core.lifecycle.lost(next(each for each in self.held if each.stage is Stage.ASLEEP), self.now)

    def remove_file(self):
        self.core.fetches.set_files({self.rng.choice(NAMES): ModelFiles(is_on_disk=False, size_bytes=1)})

    def fail_fetch(self):
        if self.fetching:
            residency = self.take(self.fetching)
            self.core.fetches.fetch_failed(residency, ModelLoadFailed(residency.model, "the hub is down"), self.now)


@pytest.mark.parametrize("seed", seeds(30, rest=pytest.mark.theory))
@pytest.mark.parametrize("tenants", [(), TENANTS], ids=["no tenants", "tenants"])
def test_budgets_and_reports_hold_while_models_sleep_are_parked_and_are_fetched(seed, tenants):
    driver = TierDriver(seed, (None, Parking(), Parking(can_move=True))[seed % 3])
    driver.tenants = tenants
    faults = driver.cancel, driver.fail_load, driver.pin, driver.unpin, driver.unload, driver.fail_sleep, driver.lose_sleeper
    for _ in driver.run(800, *faults, driver.park_unlikely, driver.remove_file, driver.remove_file, driver.fail_fetch):
        host, *cards = driver.used()
        assert host <= HOST_BYTES
        assert max(cards) <= GPU_BYTES
        stored = driver.reports.state(driver.now, 0.0).stored
        asleep = {each.model for each in driver.held if each.stage is Stage.ASLEEP}
        assert {name for name, each in stored.items() if each.tier is StorageTier.ASLEEP} == asleep
        assert {name for name, each in stored.items() if each.tier is StorageTier.FETCHING} == {each.model for each in driver.fetching}
        assert not any(each.footprint.gpu_bytes for each in driver.held if each.stage is Stage.ASLEEP and each.is_parked)
    driver.step(driver.unpin)
    driver.settle()
    assert not driver.waiting
    assert driver.fetched


@pytest.mark.parametrize("seed", seeds(10, rest=pytest.mark.theory))
def test_no_request_starves_while_models_sleep(seed):
    driver = TierDriver(seed)
    driver.names = ["large", "half", "two", "four"]  # none takes a whole GPU, which would leave nothing for sleepers
    most_overtaken, served_before = 0, {}
    for _ in driver.run(2_000, *[driver.arrive] * 3):
        for job in driver.waiting:
            most_overtaken = max(most_overtaken, len(driver.served) - served_before.setdefault(job, len(driver.served)))
    driver.settle()
    assert driver.wakes
    assert not driver.rejected
    assert most_overtaken <= 4 * (SLOTS + QUEUE) < len(driver.served) / 2


def visit(driver, names):
    for name in names:
        driver.step(lambda: driver.arrive(name))  # noqa: B023
        driver.settle()
        driver.step(driver.park_unlikely)
        driver.settle()


@pytest.mark.parametrize("can_move", [False, True])
def test_a_server_is_parked_for_a_model_that_needs_whole_gpus_and_never_starts_again(can_move):
    driver = TierDriver(0, Parking(can_move))
    visit(driver, ["half", "four-whole"] * 3)
    assert driver.starts.count("half") == 1
    assert driver.parks == 3


def test_models_that_take_turns_swap_without_parking_if_their_residues_fit():
    driver = TierDriver(0, Parking())
    visit(driver, ["large", "four"] * 4)
    assert (sorted(driver.starts), driver.parks) == (["four", "large"], 0)


def test_a_fetch_takes_no_memory_and_evicts_nothing_until_it_ends():
    driver = TierDriver(0)
    driver.step(lambda: driver.arrive("four-whole"))
    driver.settle()
    driver.step(lambda: driver.core.fetches.set_files({"whole": ModelFiles(is_on_disk=False)}))
    driver.step(lambda: driver.arrive("whole"))
    driver.step(lambda: driver.arrive("four-whole"))
    assert ([job.model for job in driver.running], driver.closing) == (["four-whole"], [])
    driver.settle()
    assert [job.model for job in driver.served] == ["four-whole", "four-whole", "whole"]
