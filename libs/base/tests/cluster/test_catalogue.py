"""Parsing models.toml. Every error is reported with its line."""

import re
from pathlib import Path

import pytest

from roost.cluster.catalogue import Catalogue, CatalogueError, ModelSpec, default_catalogue_text, parse_catalogue
from roost.cluster.errors import InvalidField, UnknownModel
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS
from roost.cluster.models.toml_lines import TomlLines

SIMULATED = 'engine = "simulated"\nsource = "published"\nsize = "1GB"\n'


def spec(name: str, engine: str = "simulated", source: str = "published") -> ModelSpec:
    return ModelSpec(name=name, engine=engine, source=source, size_bytes=1_000_000)


def error_text(text: str) -> str:
    with pytest.raises(CatalogueError) as rejection:
        parse_catalogue(text, "models.toml")
    return str(rejection.value)


SIMULATED_MODELS = Path(__file__).parents[4] / "examples/simulated.toml"


def test_the_shipped_catalogue_lists_real_models() -> None:
    catalogue = parse_catalogue(default_catalogue_text(), "models.toml")
    assert catalogue.names == (
        *("gemma-3-270m", "gemma-3-270m-q2_k", "gemma-3-270m-q4_0", "gemma-3-270m-q8_0"),
        *("smollm2-135m", "smollm2-135m-instruct", "smollm2-135m-instruct-q4_0", "smollm2-135m-instruct-q4_k_m"),
        *("smollm2-135m-q4_0", "smollm2-135m-q4_k_m", "smollm2-135m-q6_k"),
    )
    assert not any(model.is_simulated for model in catalogue)
    assert catalogue.get("gemma-3-270m").size_bytes == 253_113_024


def test_simulated_models_are_a_catalogue_of_their_own_with_published_sizes() -> None:
    catalogue = parse_catalogue(SIMULATED_MODELS.read_text(), "simulated.toml")
    assert all(model.is_simulated for model in catalogue)
    assert {"llama-7b", "llama-13b", "gpt-neo-2.7b", "gpt-j-6b", "mistral-7b", "opt-1.3b", "opt-6.7b"} <= set(catalogue.names)
    assert catalogue.get("llama-7b").size_bytes == 13_480_000_000
    assert catalogue.get("gpt-neo-2.7b").size_bytes == 5_300_000_000


def test_an_entry_is_read_whole() -> None:
    text = """
        [models.local]
        engine = "llama-server"
        source = "path:~/x.gguf"
        size = "2GiB"
        limits = { context_tokens = 4096, default_max_tokens = 10, max_tokens = 20, parallel = 3 }
        [models.local.options]
        threads = 2
    """
    assert parse_catalogue(text, "models.toml").get("local") == ModelSpec(
        name="local",
        engine="llama-server",
        source="path:~/x.gguf",
        size_bytes=2 * 1024**3,
        context_tokens=4096,
        default_max_tokens=10,
        max_tokens=20,
        max_parallel=3,
        options={"threads": 2},
    )


def test_limits_that_are_not_given_fit_a_small_context() -> None:
    text = f"[models.small]\n{SIMULATED}limits.context_tokens = 64"
    small = parse_catalogue(text, "models.toml").get("small")
    assert (small.context_tokens, small.max_tokens, small.tokens_unless_told(is_chat=False)) == (64, 64, 64)


def test_chat_responses_have_no_default_token_limit() -> None:
    entries = [
        f"[models.{name}]\n{SIMULATED}limits.max_tokens = 500\n{more}" for name, more in (("a", ""), ("b", "limits.default_max_tokens = 9"))
    ]
    plain, bounded = map(parse_catalogue("\n".join(entries), "models.toml").get, "ab")
    assert [spec.tokens_unless_told(is_chat=is_chat) for spec in (plain, bounded) for is_chat in (False, True)] == [128, 500, 9, 9]


def test_a_remote_model_needs_no_size_or_context_and_its_server_limits_the_output() -> None:
    remote = parse_catalogue('[models.r]\nengine = "openai"\nsource = "http://10.0.0.1:8000/v1#r"', "models.toml").get("r")
    assert (remote.size_bytes, remote.context_tokens, remote.max_tokens) == (0, 0, MAX_CONTEXT_TOKENS)


@pytest.mark.parametrize(
    ("written", "engine", "source"),
    [
        ("/models/a b.gguf", "llama-server", "path:/models/a b.gguf"),
        ("~/x.GGUF", "llama-server", "path:~/x.GGUF"),
        ("file:///models/x.gguf", "llama-server", "path:/models/x.gguf"),
        ("https://huggingface.co/o/r", "llama-server", "hf:o/r"),
        ("https://huggingface.co/o/r/blob/main/x.gguf", "llama-server", "https://huggingface.co/o/r/resolve/main/x.gguf"),
        ("http://h:8000/v1", "openai", "http://h:8000/v1#m"),
        ("http://h:8000/v1/#x/y", "openai", "http://h:8000/v1#x/y"),
        ("http://h:8000/v1/chat/completions#x", "openai", "http://h:8000/v1#x"),
    ],
)
def test_a_source_may_be_written_in_any_common_form(written: str, engine: str, source: str) -> None:
    found = parse_catalogue(f'[models.m]\nsource = "{written}"', "models.toml").get("m")
    assert (found.engine, found.source) == (engine, source)


def test_a_checksum_may_be_written_as_tools_print_it() -> None:
    digits = "AB" * 32
    assert parse_catalogue(f'[models.m]\nsource = "path:x.gguf"\nsha256 = "sha256:{digits}"', "m").get("m").sha256 == digits.lower()


def test_a_simulated_model_is_marked_in_the_listing_for_schedulers() -> None:
    listing = Catalogue([spec("made-up"), spec("real", "llama-server", "path:x.gguf")]).catalogue_models()
    assert [(model.name, model.is_simulated) for model in listing] == [("made-up", True), ("real", False)]


def test_an_unknown_model_is_reported_with_the_nearest_names() -> None:
    with pytest.raises(UnknownModel) as rejection:
        Catalogue([spec("llama-7b"), spec("mistral-7b")]).get("lama-7b")
    assert "llama-7b" in rejection.value.nearest


def test_a_name_listed_twice_is_rejected() -> None:
    with pytest.raises(InvalidField, match="listed twice"):
        Catalogue([spec("a"), spec("a")])


def test_an_empty_catalogue_is_a_catalogue() -> None:
    assert parse_catalogue("", "models.toml").names == ()


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('[models.a]\nengine = "simulated"\nsize = 1', "models.toml line 1: models.a.source: is missing"),
        (f"\n# note\n[models.a]\n{SIMULATED}colour = 1", "models.toml line 7: models.a.colour: is not a key of a model"),
        ('[models."a "]\nsource = "path:x.gguf"', "models.toml line 1: models.a .name:"),
        ('[models.a]\nengine = "simulatd"', "models.toml line 2: models.a.engine: 'simulatd'"),
        ("[models.a]\nengine = 3", "models.toml line 2: models.a.engine: must be"),
        ('[models.a]\nengine = "simulated"\nsource = "published"', "models.toml line 1: models.a.size: is missing"),
        ('[models.a]\nengine = "simulated"\nsource = "published"\nsize = "1XB"', "models.toml line 4: models.a.size: 'XB' is not a unit"),
        ('[models.a]\nengine = "simulated"\nsource = "published"\nsize = -5', "models.toml line 4: models.a.size: must be 0"),
        (
            '[models.a]\nengine = "simulated"\nsource = "published"\nsize = true',
            "models.toml line 4: models.a.size: must be a whole number",
        ),
        ('[models.a]\nsource = "ftp:x"\nengine = "llama-server"\nsize = 1', "models.toml line 2: models.a.source: 'ftp:x' is not a source"),
        (f"[models.a]\n{SIMULATED}limits = {{ parallel = -1 }}", "models.toml line 5: models.a.limits.parallel: must be 1-1024 (got -1)"),
        (f"[models.a]\n{SIMULATED}[models.a.limits]\n\nmax_tokens = 0", "models.toml line 7: models.a.limits.max_tokens: must be 1-"),
        (f"[models.a]\n{SIMULATED}limits.max_tokens = 9999", "models.toml line 5: models.a.limits.max_tokens: is 9999"),
        (f"[models.a]\n{SIMULATED}limits.max_tokens = 1.5", "models.toml line 5: models.a.limits.max_tokens: must be a whole number"),
        (
            f"[models.a]\n{SIMULATED}limits.max_token = 5",
            "models.toml line 5: models.a.limits.max_token: is not a limit; did you mean max_tokens",
        ),
        (f"[models.a]\n{SIMULATED}parallel = 5", "models.toml line 5: models.a.parallel: belongs in limits: write limits.parallel"),
        (f"[models.a]\n{SIMULATED}limits = 5", "models.toml line 5: models.a.limits: must be a table"),
        (
            f"[models.a]\n{SIMULATED}options.threads = 5",
            "models.toml line 5: models.a.options.threads: is not an option of the simulated engine",
        ),
        (f'[models.a]\n{SIMULATED}options.tier = "floppy"', "models.toml line 5: models.a.options.tier: must be one of"),
        (f'[models.a]\n{SIMULATED}options.seed = "x"', "models.toml line 5: models.a.options.seed: must be a whole number"),
        (f"[models.a]\n{SIMULATED}options.seed = [1]", "models.toml line 5: models.a.options.seed: must be"),
        (f"[models.a]\n{SIMULATED}[models.a]", "models.toml line 5: is not valid TOML"),
        ("[models.a]\nengine = 'x\n", "models.toml line 2: is not valid TOML"),
        ("[models.a", "models.toml line 1: is not valid TOML"),
        ("[models.a]\nengine = \u201cx\u201d", "line 2: is not valid TOML"),
        ("[models.llama3:8b]\n", "line 1: is not valid TOML"),
        ("[models.a]\nexact = True\n", "line 2: is not valid TOML"),
        ('[models.a]\nsource = "path:C:\\models\\x.gguf"\n', "line 2: is not valid TOML"),
        ("[models.a]\nengine = simulated\n", "line 2: is not valid TOML"),
        ("[models.a]\u00a0", "line 1: is not valid TOML"),
        (
            f"\n[models.qwen2.5-7b]\n{SIMULATED}",
            'models.toml line 2: models.qwen2.5-7b: a name with dots needs quotes: [models."qwen2.5-7b"]',
        ),
        (f"[models.a.b.c]\n{SIMULATED}", 'needs quotes: [models."a.b.c"]'),
        (f"[models.a]\nlimit = {{ parallel = 2 }}\n{SIMULATED}", "models.a.limit: is not a key of a model; did you mean limits"),
        ("model = 1", "models.toml line 1: model: is not a table of a model catalogue; did you mean models"),
        ("\nmodels = 1", "models.toml line 2: models: must be a table"),
        ("[[models]]", "models.toml line 1: models: must be a table"),
        ('[models]\n\na = "x"', "models.toml line 3: models.a: must be a table"),
        (f'[models.""]\n{SIMULATED}', "models.toml line 1: models."),
        (
            f'[models.b]\n{SIMULATED}\n[models."x.q"]\nengine = "llama-server"\nsize = 1\nsource = "quantize:y:Q4_0"',
            "models.toml line 9: models.x.q.source: quantizes 'y', which is not listed",
        ),
        (
            f'[models.b]\n{SIMULATED}\n[models.q]\nengine = "llama-server"\nsize = 1\nsource = "quantize:b:Q4_0"',
            "models.toml line 9: models.q.source: quantizes 'b', which has no GGUF file",
        ),
        (
            '[models.q]\nengine = "llama-server"\nsize = 1\nsource = "quantize:b:Q9_9"',
            "models.toml line 4: models.q.source: 'quantize:b:Q9_9' is not a source",
        ),
        (f"[models.a]\n{SIMULATED}x = 1\n".replace("\n", "\r\n"), "models.toml line 5: models.a.x:"),
    ],
)
def test_a_mistake_is_reported_with_its_line(text: str, words: str) -> None:
    assert words in error_text(text)


def test_a_header_inside_a_string_is_not_a_table() -> None:
    text = f'[models.a]\n{SIMULATED}sha256 = """\n[models.b]\nwrong = 1\n"""\n\n[models.b]\n{SIMULATED}wrong = 2'
    assert TomlLines(text).line_of(("models", "b", "wrong")) == 14
    assert "line 5: models.a.sha256" in error_text(text)


def test_every_way_to_write_a_key_is_found() -> None:
    text = "[ 'models' . \"a.b\" ]  # note\nlimits.x = [\n  1,\n  # ]\n  2,\n]\ny = { z = 3 }\n[[models.list]]\nw = 4"
    lines = TomlLines(text)
    assert lines.line_of(("models", "a.b")) == 1
    assert lines.line_of(("models", "a.b", "limits", "x")) == 2
    assert lines.line_of(("models", "a.b", "y", "z")) == 7
    assert lines.line_of(("models", "list", "w")) == 9
    assert lines.line_of(("models", "a.b", "absent")) == 1


def test_an_oversized_catalogue_is_rejected_unread() -> None:
    assert "at most" in error_text("#" * 5_000_000)


@pytest.mark.parametrize(
    ("keys", "is_exact"),
    [
        ("", False),
        ("exact = false", False),
        ("exact = true", True),
        ('engine = "llama-server"\nexact = true\ngpus = 0', True),
        ('engine = "llamacpp"\nlimits.parallel = 8\noptions = { threads = 2, batch_tokens = 64, chat_template = "{{ 1 }}" }', True),
    ],
)
def test_an_exact_model_runs_on_llama_server_with_one_slot_on_the_cpu(keys, is_exact) -> None:
    spec = parse_catalogue(f'[models.a]\nsource = "path:x.gguf"\n{keys}', "models.toml").get("a")
    assert (spec.engine, spec.is_exact) == ("llama-server", is_exact)
    assert (spec.max_parallel, spec.slot_limit, spec.gpus) == ((1, 0, 0) if is_exact else (4, 4, None))


@pytest.mark.parametrize(
    ("entry", "error_text"),
    [
        ('source = "path:x.gguf"\nexact = 1', "line 3: models.a.exact: must be true or false"),
        ('source = "path:x.gguf"\npreset = "llama.cpp"\nexact = true', "line 4: models.a.exact:"),
        ('source = "http://host/v1#m"\nexact = true', "line 3: models.a.exact:"),
        ('source = "path:x.gguf"\nexact = true\ngpus = 1', "line 4: models.a.gpus:"),
        ('source = "path:x.gguf"\nexact = true\noptions.n_gpu_layers = 1', "models.a.options.n_gpu_layers:"),
        ('source = "path:x.gguf"\nexact = true\noptions.speculative = "ngram-mod"', "models.a.options.speculative:"),
        ('source = "published"', "line 1: models.a.engine: is missing"),
        ('source = "path:x.gguf"\noptions = { flash_attn = "yes" }', "options.flash_attn: must be one of auto, on, off"),
    ],
)
def test_bad_engine_settings_are_reported_by_key(entry: str, error_text: str) -> None:
    with pytest.raises(CatalogueError, match=re.escape(error_text)):
        parse_catalogue(f"[models.a]\n{entry}", "models.toml")
