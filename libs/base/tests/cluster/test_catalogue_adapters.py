"""Entries with a `base` in models.toml."""

import pytest

from roost.cluster.catalogue import CatalogueError, parse_catalogue

MODELS = """
[models.llama]
source = "llama.gguf"
aliases = ["chat"]
limits = { context_tokens = 512, parallel = 3 }
min_copies = 1
[models.embedder]
source = "bert.gguf"
options.pooling = "mean"
[models.qwen]
preset = "vllm"
source = "hf:Qwen/Qwen3-8B"
[models.speech]
preset = "whisper.cpp"
source = "path:whisper.bin"
"""


def test_an_adapter_takes_the_engine_and_limits_of_a_base_that_is_listed_later_by_an_alias():
    catalogue = parse_catalogue(f'[models.bot]\nbase = "chat"\nsource = "bot.gguf"\n{MODELS}', "models.toml")
    bot = catalogue.get("bot")
    assert (bot.base, bot.engine, bot.context_tokens, bot.max_parallel) == ("llama", "llama-server", 512, 3)
    assert (bot.aliases, bot.is_kept, bot.to_catalogue_model().base) == ((), False, "llama")
    assert catalogue.adapters_of("llama") == [bot]


@pytest.mark.parametrize(
    ("entry", "key"),
    [
        ('base = "lama"\nsource = "a.gguf"', "base"),
        ('base = "bot"\nsource = "a.gguf"', "base"),
        ('base = 3\nsource = "a.gguf"', "base"),
        ('base = "embedder"\nsource = "a.gguf"', "base"),
        ('base = "speech"\nsource = "path:a"', "base"),
        ('base = "llama"', "source"),
        ('base = "llama"\nsource = "hf:org/peft"', "source"),
        ('base = "qwen"\nsource = "a.gguf"', "source"),
        ('base = "llama"\nsource = "a.gguf"\nlimits.parallel = 2', "limits"),
        ('base = "llama"\nsource = "a.gguf"\nmin_copies = 1', "min_copies"),
        ('base = "llama"\nsource = "a.gguf"\nscale = 2', "scale"),
    ],
)
def test_a_wrong_adapter_entry_is_rejected_at_its_key(entry, key):
    with pytest.raises(CatalogueError) as raised:
        parse_catalogue(f"{MODELS}[models.bot]\n{entry}\n", "models.toml")
    assert raised.value.problem.startswith(f"models.bot.{key}:")
