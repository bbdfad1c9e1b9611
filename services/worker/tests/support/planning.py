"""Plans and estimates for a GGUF file, without a worker."""

from roost.worker.plans import memory
from roost.worker.plans.facts import Facts, Machine
from roost.worker.plans.file_facts import read_gguf
from roost.worker.plans.plan import plan_for


def planned_spec(entry, path, budget_bytes=10**9):
    return plan_for(entry, Facts(file=read_gguf(path, entry)), Machine(budget_bytes, budget_bytes)).spec


def estimate_file_memory(path, spec):
    return memory.estimate_file_memory(read_gguf(path, spec), spec)
