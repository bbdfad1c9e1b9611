"""What a worker reads from a model's config.json and chat template, and learns from its server's starts."""

import json
from dataclasses import replace
from random import Random

import pytest
from hub_folders import GB, LLAMA_8B

from roost.cluster.model_spec import MAX_CONTEXT_TOKENS, ModelSpec
from roost.relay.routes import HttpRequest
from roost.worker.context.request_fit import RequestFit
from roost.worker.engines.command.families.hub_model import hub_model_of
from roost.worker.engines.command.families.parsers import parsers_for
from roost.worker.engines.context import MemoryUse
from roost.worker.engines.forward.server_quirks import tenant_priority_fields
from roost.worker.engines.openai.server_metrics import cache_tokens_in
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.recipes.facts import NO_FINDINGS, Facts, Machine, ServerRam
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.recipe import recipe_for
from roost.worker.recipes.servers.findings import StatedStart, after_failure, after_start

GIB = 2**30
PROMPT = "{% if add_generation_prompt %}assistant"
FULL, SLIDING, LINEAR = "full_attention", "sliding_attention", "linear_attention"
GEMMA_4 = {
    "model_type": "gemma4",
    "num_hidden_layers": 60,
    "num_key_value_heads": 16,
    "head_dim": 256,
    "layer_types": [*[SLIDING] * 5, FULL] * 10,
    "sliding_window": 1024,
    "global_head_dim": 512,
    "num_global_key_value_heads": 4,
}
QWEN_HYBRID = {
    "model_type": "qwen3_5",
    "num_hidden_layers": 64,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "layer_types": [LINEAR, LINEAR, LINEAR, FULL] * 16,
    "linear_num_value_heads": 48,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
}


def model_of(config, weights_gb=16):
    return hub_model_of("vllm", "hf:some/model", {"config.json": json.dumps(LLAMA_8B | config).encode()}, weights_gb * GB)


def recipe(config, *args, card_gb=80, cards=1, weights_gb=16, preset="vllm"):
    entry = ModelSpec("m", "command", "hf:some/model", context_tokens=0, max_parallel=64, preset=preset, args=args)
    facts = Facts(ram=ServerRam(0, MemoryUse(0)), model=model_of(config, weights_gb))
    return recipe_for(entry, facts, Machine(2000 * GB, 100 * GB, GpuSpace([card_gb * GB] * cards, 450_000_000)))


@pytest.mark.parametrize(
    ("model_type", "template", "name", "expected"),
    [
        ("qwen3", f"<tool_call>{PROMPT} enable_thinking is false", "Qwen3-8B", ("hermes", "qwen3")),
        ("qwen3_moe", f"<tool_call><function={PROMPT}", "Qwen3-Coder", ("qwen3_coder", "")),  # vllm-project/vllm#26561
        ("qwen3_moe", f"<tool_call></think>{PROMPT}", "Qwen3-Instruct-2507", ("hermes", "")),
        (
            "qwen3_5",
            f"<function={PROMPT} enable_thinking is defined and enable_thinking is true <think>",
            "Qwen3.5-2B",
            ("qwen3_coder", ""),
        ),
        ("qwen2", f"<tool_call>{PROMPT}", "Qwen2.5-thinking-sft", ("hermes", "")),
        ("qwen2", "", "my-model", ("hermes", "")),
        ("qwen2", f"<tool_call>{PROMPT}<think>", "QwQ-32B", ("hermes", "deepseek_r1")),
        ("qwen3", f"tool▁calls▁begin{PROMPT}", "DeepSeek-R1-0528-Qwen3-8B", ("", "deepseek_r1")),
        ("deepseek_v3", f"thinking is defined tool▁calls▁begin{PROMPT}<think>", "DeepSeek-V3.1", ("", "deepseek_v3")),
        ("llama", PROMPT, "SmolLM2-Instruct", ("", "")),  # vllm-project/vllm#9304: its tokenizer lacks the parser's tokens
        ("llama", f"ipython <function={PROMPT}", "functionary", ("", "")),
        ("llama", f'ipython "parameters": dictionary{PROMPT}', "Llama-3.1-8B-Instruct", ("llama3_json", "")),
        ("step3p7", f"<function={PROMPT}<think>", "Step-3.7-Flash", ("step3p5", "step3p5")),
        ("minimax_m3_vl", "", "MiniMax-M3-NVFP4", ("minimax_m3", "minimax_m3")),
        ("kimi_k3", "", "Kimi-K3", ("kimi_k3", "kimi_k3")),
        ("mimo_v2_flash", "", "MiMo-V2-Flash", ("mimo", "")),
    ],
)
def test_the_template_decides_among_an_architectures_parsers(model_type, template, name, expected):
    assert parsers_for("vllm", model_type, template, name) == expected


def test_an_embedder_of_a_chat_family_gets_no_parser():
    files = {"config.json": json.dumps(LLAMA_8B | {"model_type": "qwen3"}).encode(), "modules.json": b"[]"}
    assert not any(hub_model_of("vllm", "hf:some/model", files, GB).parsers)


@pytest.mark.parametrize(
    ("config", "kib"),
    [
        ({}, 128),
        (GEMMA_4, 80),
        (QWEN_HYBRID, 64),
        ({"model_type": "llama4", "num_hidden_layers": 48, "attention_chunk_size": 8192}, 48),
        ({"model_type": "nemotron_h", "num_hidden_layers": None, "layers_block_type": ["mamba", "moe", "attention"] * 6}, 24),
    ],
)
def test_only_layers_with_full_attention_grow_with_the_context(config, kib):
    assert recipe(config).sizing.token_bytes == kib * 1024


@pytest.mark.parametrize(
    ("config", "kib"),
    [({}, 128), (GEMMA_4, 80 + 0.8 * 800), (GEMMA_4 | {"model_type": "gemma3_text"}, 80 + 800), (QWEN_HYBRID, 1.9 * 64)],
)
def test_on_sglang_sliding_layers_and_recurrent_states_grow_with_the_context_too(config, kib):
    assert recipe(config, preset="sglang").sizing.token_bytes == pytest.approx(kib * 1024, abs=1)


@pytest.mark.parametrize(
    ("config", "args"),
    [
        ({"model_type": "unheard_of"}, []),
        ({"model_type": "unheard_of", "num_hidden_layers": None, "max_position_embeddings": None}, []),
        ({}, ["--speculative-config", '{"method": "mtp"}']),
        ({}, ["--quantization", "fp8"]),
    ],
)
def test_a_model_that_cannot_be_calculated_starts_from_its_weights_and_can_grow(config, args):
    sized = recipe(config, *args)
    assert 16 * GB < sized.spec.footprint.gpu_bytes < 26 * GB
    assert not sized.sizing.at(MAX_CONTEXT_TOKENS).size_bytes


def test_a_context_that_an_override_lengthens_is_not_refused():
    overridden = recipe({"max_position_embeddings": 32_768}, "--hf-overrides", '{"rope_parameters": {"rope_type": "yarn", "factor": 4}}')
    assert min(overridden.spec.auto_size.context_limit, overridden.spec.auto_size.reachable_tokens) >= 131_072


def test_nccls_buffers_are_reserved_beside_the_fraction():
    spec = recipe({}, "-tp", "2", cards=2).spec
    assert spec.footprint.gpu_bytes - spec.gpu_setup.reserved_bytes > 1.5 * GB


def test_a_damaged_config_gives_a_size_within_the_card_or_none():
    rng = Random(1)
    values = [None, 0, -1, 1, 3, 10**30, 2**24, 1.5, True, "8", [], [{}], {}, {"factor": 1e308}]
    for _ in range(300):
        config = LLAMA_8B | rng.choice([{}, GEMMA_4, QWEN_HYBRID])
        config |= {key: rng.choice(values) for key in rng.sample([*config, "rope_scaling", "text_config", "quantization_config"], 2)}
        assert 0 < recipe(config).spec.footprint.gpu_bytes <= 80 * GB


def test_each_of_several_gpus_needs_more_buffers():
    one, two = [recipe({}, "-tp", count, cards=2).sizing.fixed_bytes - 16 * GB for count in "12"]
    assert two > 3 * one


@pytest.mark.parametrize(
    ("config", "card_gb", "cache_gib", "context_tokens", "stated_tokens"),
    [(GEMMA_4, 288, 182.37, 16_384, 217_116), (QWEN_HYBRID, 96, 31.24, 8192, 314_187)],  # from published logs
)
def test_a_cache_that_is_stated_in_whole_requests_shows_no_lack(config, card_gb, cache_gib, context_tokens, stated_tokens):
    sizing = recipe(config, card_gb=card_gb).sizing
    size_bytes = sizing.fixed_bytes - sizing.cache.fixed + round(cache_gib * GIB)
    start = StatedStart(sizing, size_bytes, stated_tokens, context_tokens, counts_whole_requests=True)
    assert after_start(NO_FINDINGS, start).extra_bytes < 0.15 * cache_gib * GIB
    assert after_start(NO_FINDINGS, start._replace(cache_tokens=stated_tokens // 2)).extra_bytes > 0.4 * cache_gib * GIB


def test_an_absurd_context_is_limited():
    assert model_of({"rope_scaling": {"type": "linear", "factor": 100_000}}).shape.context_tokens == MAX_CONTEXT_TOKENS


def test_an_encoder_states_no_cache():
    assert cache_tokens_in('vllm:cache_config_info{kv_cache_size_tokens="None",num_gpu_blocks="1",block_size="16"} 1.0\n') == 0


@pytest.mark.parametrize(
    ("preset", "args", "tenant_priority", "expected"),
    [
        ("vllm", (), 2, {"priority": -2}),
        ("sglang", (), 0, {"priority": 0}),
        ("vllm", (), None, {}),
        ("vllm", ("--scheduling-policy", "priority"), 0, {}),
    ],
)
def test_a_tenant_cannot_pass_its_limit_by_the_servers_own_scale(preset, args, tenant_priority, expected):
    spec = ModelSpec("m", "command", "hf:some/model", preset=preset, args=args)
    http = HttpRequest("/v1/completions", b'{"prompt": "a", "priority": -1000000}', tenant_priority=tenant_priority)
    assert tenant_priority_fields(UpstreamBody(http, "m", spec), spec) == expected


def test_an_input_that_the_server_would_truncate_needs_its_whole_length():
    spec = recipe({}).spec
    body = json.dumps({"input": ["word " * 60_000], "truncate_prompt_tokens": -1}).encode()
    fit = RequestFit(UpstreamBody(HttpRequest("/v1/embeddings", body), "m", spec), 0)
    assert fit.estimated_need(spec).required > 60_000


def test_the_users_own_bad_argument_changes_nothing():
    output = "vllm: error: unrecognized arguments: --no-such-flag"
    assert after_failure(NO_FINDINGS, recipe({}).spec, output) == (NO_FINDINGS, "")


def test_a_hybrid_model_gets_whole_gpus_before_a_smaller_batch():  # vllm-project/vllm#34094
    output = "ValueError: max_num_seqs (64) exceeds available Mamba cache blocks (12)."
    spec = recipe(QWEN_HYBRID).spec
    first, _ = after_failure(NO_FINDINGS, spec, output)
    second, _ = after_failure(first, replace(spec, auto_size=None), output)
    assert [(each.needs_whole, each.max_batch) for each in (first, second)] == [(True, 0), (True, 12)]


def test_the_least_cache_follows_a_short_context_and_an_encoder_has_none():
    usual, short = recipe({}).spec.auto_size, recipe({}, "--max-model-len", "8192").spec.auto_size
    assert 8192 < short.cache_tokens <= usual.cache_tokens / 2
    encoder = recipe({"model_type": "xlm-roberta", "max_position_embeddings": 8194}, weights_gb=1.1).spec.auto_size
    assert encoder.size_bytes < 3.5 * GB


@pytest.mark.parametrize(("fields", "is_needed"), [({}, False), ({"ignore_eos": True}, True), ({"min_tokens": 90_000}, True)])
def test_a_generous_output_limit_is_lowered_before_a_server_grows_unless_it_will_be_used(fields, is_needed):
    spec = replace(recipe({}).spec, max_tokens=MAX_CONTEXT_TOKENS)
    body = json.dumps({"prompt": "five words are its prompt", "max_tokens": 100_000, **fields}).encode()
    fit = RequestFit(UpstreamBody(HttpRequest("/v1/completions", body), "m", spec), 0)
    assert (fit.estimated_need(spec).required > spec.auto_size.cache_tokens) == is_needed
    error = "This model's maximum context length is 40000 tokens. However, you requested 100000 output tokens"
    while fit.gives_up_wish(spec, error):
        pass
    assert fit.estimated_need(spec).required >= (90_000 if is_needed else spec.auto_size.response_tokens)
