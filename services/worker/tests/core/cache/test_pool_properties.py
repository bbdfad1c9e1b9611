"""For seeded random events on a worker with GPUs: no pool is ever over budget, and no request starves."""

import pytest
from pool_driver import GPU_BYTES, HOST_BYTES, NAMES, QUEUE, SLOTS, TENANTS, PoolDriver, seeds


@pytest.mark.parametrize("seed", seeds(20, rest=pytest.mark.theory))
def test_no_pool_is_ever_over_its_budget(seed):
    driver = PoolDriver(seed, total_bytes=(500, 430)[seed // 2 % 2])
    for _ in driver.run(
        600, driver.cancel, driver.fail_load, driver.pin, driver.unpin, driver.unload, driver.fail_close, driver.allow_eviction
    ):
        host, *cards = driver.used()
        assert host <= HOST_BYTES
        assert max(cards) <= GPU_BYTES
    driver.settle()
    assert {job.lease.residency.footprint.gpus for job in driver.served} >= {1, 2}


@pytest.mark.parametrize("seed", seeds(40, rest=pytest.mark.theory))
@pytest.mark.parametrize("tenants", [(), TENANTS], ids=["no tenants", "tenants"])
def test_loads_start_within_budget_and_every_request_ends_while_sizes_and_capacities_change(seed, tenants):
    driver = PoolDriver(seed, total_bytes=(500, 430)[seed // 2 % 2])
    driver.tenants = tenants
    faults = driver.cancel, driver.fail_load, driver.pin, driver.unpin, driver.unload, driver.fail_close, driver.allow_eviction
    for _ in driver.run(600, *faults, driver.resize, driver.requeue, driver.change_capacity):
        pass
    while driver.stuck:
        driver.step(driver.allow_eviction)
    driver.settle()
    driver.step(driver.unpin)
    driver.settle()
    assert driver.served
    assert not driver.waiting
    assert driver.used()[0] <= HOST_BYTES


@pytest.mark.parametrize("seed", seeds(10, rest=pytest.mark.theory))
def test_no_request_starves_under_constant_traffic(seed):
    driver = PoolDriver(seed)
    most_overtaken, served_before = 0, {}
    for _ in driver.run(2_000, *[driver.arrive] * 3):
        for job in driver.waiting:
            most_overtaken = max(most_overtaken, len(driver.served) - served_before.setdefault(job, len(driver.served)))
    driver.settle()
    assert not driver.rejected
    assert {job.model for job in driver.served} == set(NAMES)
    assert most_overtaken <= 4 * (SLOTS + QUEUE) < len(driver.served) / 2


@pytest.mark.parametrize("seed", seeds(10, rest=pytest.mark.theory))
def test_a_model_for_all_gpus_gets_them_from_one_gpu_models_that_are_never_idle(seed):
    driver = PoolDriver(seed)

    def traffic():
        for name in ("whole", "large", "half"):
            while sum(job.model == name for job in (*driver.waiting, *driver.running)) < 3:
                driver.step(lambda name=name: driver.arrive(name))
        for event in (driver.finish, driver.end_load, driver.end_close):
            driver.step(event)

    for _ in range(20):
        traffic()
    driver.step(lambda: driver.arrive("four-whole"))
    for _ in range(SLOTS + QUEUE + len(NAMES)):
        traffic()
    assert "four-whole" in {job.model for job in driver.served}
