"""Decide how each model runs: from its entry and the facts to one immutable recipe.

A recipe gives a model's context, slots, memory and GPUs. `ModelRecipes` holds each model's facts, its wanted recipe and the one that its
server was started with. `adapters/`, `hosting/gpu_loads.py` and `control/model_sizes.py` supply facts. If `restart_cause` finds a
difference, the model drains and restarts, and its history gives that cause.

`options.py` describes the cache sizes and devices that a model can have, and `core/memory/choice.py` picks one.
`core/cache/load_starter.py` asks it for every load, and `core/memory/resizer.py` to see whether a restart would help.
Every restart ends in `ResidencyTable.restart`, and the load that follows chooses again.
"""
