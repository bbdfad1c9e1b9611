"""Recipes and estimates for a GGUF file, without a worker."""

from roost.worker.recipes import memory
from roost.worker.recipes.facts import Facts, Machine
from roost.worker.recipes.file_facts import read_gguf
from roost.worker.recipes.recipe import recipe_for


def fitted_spec(entry, path, budget_bytes=10**9):
    return recipe_for(entry, Facts(file=read_gguf(path, entry)), Machine(budget_bytes, budget_bytes)).spec


def estimate_file_memory(path, spec):
    return memory.estimate_file_memory(read_gguf(path, spec), spec)
