"""A deterministic discrete-event simulator that runs Roost's real scheduler, cache, slot and gossip code in virtual time.

```python
from roost.sim import Simulation, exponential, poisson

run = Simulation(workers=4, arrivals=poisson(3.2), service=exponential(1.0), policy="least-loaded", seed=1).run(requests=200_000)
print(sum(run.waits) / len(run.waits))
```
"""

from roost.sim.batching.server import BatchingServer
from roost.sim.faults import FailingLoads, Fault, kill_coordinator, kill_worker, partition, restart_coordinator, restart_worker
from roost.sim.load.agents import agent_loop
from roost.sim.load.arrivals import closed_loop, diurnal, flash_crowd, gamma, poisson, renewal
from roost.sim.load.clients import Delays
from roost.sim.load.distributions import (
    Distribution,
    Popularity,
    deterministic,
    drifting,
    exponential,
    gamma_time,
    lognormal,
    shares,
    uniform,
    uniform_between,
    zipf,
)
from roost.sim.planes.report_links import Reports
from roost.sim.prefix_trace import PrefixTrace
from roost.sim.run import Run
from roost.sim.simulation import Simulation
from roost.sim.workers.machine import SleepMode
from roost.sim.workers.models import equal_models, named_models
from roost.sim.workers.physics import Physics
from roost.sim.workers.storage import Storage
from roost.sim.workers.worker import Tier
from roost.sim.workload import Ask, Tokens

__all__ = [
    "Ask",
    "BatchingServer",
    "Delays",
    "Distribution",
    "FailingLoads",
    "Fault",
    "Physics",
    "Popularity",
    "PrefixTrace",
    "Reports",
    "Run",
    "Simulation",
    "SleepMode",
    "Storage",
    "Tier",
    "Tokens",
    "agent_loop",
    "closed_loop",
    "deterministic",
    "diurnal",
    "drifting",
    "equal_models",
    "exponential",
    "flash_crowd",
    "gamma",
    "gamma_time",
    "kill_coordinator",
    "kill_worker",
    "lognormal",
    "named_models",
    "partition",
    "poisson",
    "renewal",
    "restart_coordinator",
    "restart_worker",
    "shares",
    "uniform",
    "uniform_between",
    "zipf",
]
