"""The memory of one context follows the layers of the model. The expected sizes are worked out from llama.cpp's source."""

import pytest

from roost.infra.gguf.header import Array, Header
from roost.worker.engines.gguf.cache_layout import layer_caches
from roost.worker.engines.gguf.memory import estimate_server_memory, kv_cache_bytes, saved_state_bytes

TOKENS = 16_384
ATTENTION = {"embedding_length": 5120, "attention.head_count": 24, "attention.head_count_kv": 4}
ATTENTION |= {"attention.key_length": 256, "attention.value_length": 256}
LAYER = TOKENS * 4 * 512 * 2
SSM = {"ssm.conv_kernel": 4, "ssm.inner_size": 6144, "ssm.state_size": 128, "ssm.group_count": 16}
STATE = 4 * (3 * (6144 + 2 * 16 * 128) + 6144 * 128)


def header(architecture, blocks, keys):
    values = {key: Array(len(value), tuple(value)) if isinstance(value, list) else value for key, value in keys.items()}
    return Header(
        {"general.architecture": architecture}
        | {f"{architecture}.{key}": value for key, value in {"block_count": blocks, **ATTENTION, **values}.items()}
    )


@pytest.mark.parametrize(
    ("architecture", "blocks", "keys", "expected"),
    [
        ("llama", 4, {}, 4 * LAYER),
        ("qwen35", 64, SSM | {"full_attention_interval": 4}, 16 * LAYER + 48 * STATE),  # Qwen3.5-27B
        ("qwen35", 65, SSM | {"nextn_predict_layers": 1}, 16 * LAYER + 48 * STATE),
        ("qwen3next", 8, SSM, 2 * LAYER + 6 * STATE),
        ("qwen35moe", 3, SSM | {"attention.recurrent_layers": [True, False, False]}, 2 * LAYER + STATE),
        ("jamba", 3, SSM | {"attention.head_count_kv": [0, 4, 0]}, LAYER + 2 * STATE),
        ("nemotron_h", 3, SSM | {"attention.head_count_kv": [0, 4, 0], "feed_forward_length": [0, 0, 9]}, LAYER + STATE),
        ("falcon-h1", 2, SSM, 2 * (LAYER + STATE)),
        ("mamba2", 2, SSM, 2 * STATE),
        ("rwkv7", 2, {"wkv.head_size": 64}, 2 * 4 * 5120 * 66),
        ("lfm2", 2, {"attention.head_count_kv": [0, 4], "shortconv.l_cache": 3}, LAYER + 4 * 5120 * 2),
        ("deepseek2", 2, {"attention.key_length_mla": 192, "attention.value_length_mla": 128}, LAYER),
        (
            "gemma4",
            4,
            {"attention.sliding_window_pattern": [True, False] * 2, "attention.shared_kv_layers": 2, "attention.sliding_window": 512}
            | {"attention.key_length_swa": 128, "attention.value_length_swa": 128},
            LAYER + LAYER // 2,
        ),
    ],
)
def test_only_layers_with_a_cache_of_their_own_count(architecture, blocks, keys, expected):
    assert kv_cache_bytes(header(architecture, blocks, keys), TOKENS) == expected


SMALL = {"embedding_length": 128, "attention.head_count": 2, "attention.head_count_kv": 2}
SMALL |= {"attention.key_length": 64, "attention.value_length": 64}
WINDOW = {"attention.sliding_window": 1024}
INDEXER = {"attention.indexer.key_length": 128}
SPARSE = INDEXER | {"attention.head_count": 1, "attention.head_count_kv": 1, "attention.key_length": 576}
SPARSE |= {"attention.key_length_mla": 192, "attention.value_length_mla": 128}
COMPRESSED = INDEXER | {"attention.head_count_kv": 1, "attention.key_length": 512, "attention.sliding_window": 128}
COMPRESSED |= {"attention.compress_ratios": [0, 0, 4, 128, 4, 128, 4, 128, 4]}


@pytest.mark.parametrize(
    ("architecture", "keys", "logged_mib"),
    [
        *((name, WINDOW, 21.25) for name in ("afmoe", "cohere2", "exaone-moe", "mellum", "muse-glimmer", "olmo2")),
        *((name, WINDOW, 28.5) for name in ("cohere2moe", "laguna")),
        *((name, WINDOW, 72) for name in ("exaone4", "phi3")),
        *((name, {}, 72) for name in ("laguna", "plamo3", "smallthinker")),
        ("exaone4", {"block_count": 64}, 236),
        ("exaone4", WINDOW | {"attention.sliding_window_pattern": [True, False, True] * 3}, 72),
        ("gemma2", {}, 43.25),
        ("laguna", WINDOW | {"attention.sliding_window_pattern": 2}, 43),
        ("lfm2", WINDOW | {"attention.head_count_kv": [0, 2, 0] * 3, "shortconv.l_cache": 3}, 2.26),
        ("llama4", {}, 45.75),
        ("llama4", {"attention.sliding_window": 0}, 72),
        ("plamo3", WINDOW, 14),
        ("smallthinker", WINDOW, 37.5),
        ("minimax-01", {}, 8.25),
        ("nanbeige", {"num_loops": 3}, 216),
        ("deepseek32", SPARSE, 198),
        ("glm-dsa", SPARSE, 198),
        ("glm-dsa", SPARSE | {"attention.indexer.types": [True, False, False] * 3}, 174),
        ("glm-dsa", SPARSE | {"context_length": 2**20}, 178),
        ("minimax-m3", INDEXER | {"leading_dense_block_count": 1}, 120),
        ("qwen4exp", INDEXER | SSM | {"ssm.inner_size": 256, "ssm.group_count": 2}, 32.94),
    ],
)
def test_a_cache_has_the_size_that_llama_cpp_logs(architecture, keys, logged_mib):
    """The sizes are those of the buffers that xllamacpp 2026.10.11549 allocates for these headers."""
    model = header(architecture, 9, SMALL | keys)
    assert kv_cache_bytes(model, TOKENS, window_batch=512) / 2**20 == pytest.approx(logged_mib, abs=0.01)


def test_deepseek_v4_keeps_compressed_keys_and_a_state_that_needs_checkpoints():
    model = header("deepseek4", 9, COMPRESSED)
    assert kv_cache_bytes(model, 32_768, window_batch=512) / 2**20 == pytest.approx(49.31, abs=0.01)  # as logged
    assert [(layer.keys, layer.state > 0) for layer in layer_caches(model)[1:4]] == [(0, True), (160, True), (4, True)]


def test_a_sliding_window_saves_memory_only_if_the_server_drops_older_tokens():
    gemma = header("gemma3", 6, {"attention.sliding_window": 512})
    assert kv_cache_bytes(gemma, TOKENS) == 6 * LAYER
    assert kv_cache_bytes(gemma, TOKENS, window_batch=512) == LAYER + 5 * LAYER // 16


def test_a_recurrent_state_does_not_grow_with_the_tokens():
    assert saved_state_bytes(header("qwen35", 4, SSM), ("f16", "f16"), 3, TOKENS) == LAYER + 4 * 3 * STATE


@pytest.mark.parametrize(("tokens", "kept"), [(TOKENS, 1024), (512, 512)])
def test_a_saved_state_has_one_window_of_a_sliding_layer_and_one_for_each_checkpoint(tokens, kept):
    gemma = header("gemma3", 6, {"attention.sliding_window": 1024})
    assert saved_state_bytes(gemma, ("f16", "f16"), 3, tokens) == (tokens + 5 * 4 * kept) * LAYER // TOKENS


@pytest.mark.parametrize(
    ("model", "keeps_windows_only", "each"),
    [
        (header("llama", 4, {}), True, 0),
        (header("qwen35", 4, SSM), False, 3 * STATE),
        (header("mamba2", 2, SSM), True, 2 * STATE),
        (header("gemma3", 6, {"attention.sliding_window": 512}), False, 0),
        (header("gemma3", 6, {"attention.sliding_window": 512}), True, 5 * LAYER // 32),
    ],
)
def test_checkpoints_count_the_layers_that_cannot_roll_back(model, keeps_windows_only, each):
    sizes = {"weights_bytes": 0, "context_tokens": TOKENS, "batch_tokens": 512, "cache_types": ("f16", "f16")}
    none, five = (estimate_server_memory(model, **sizes, keeps_windows_only=keeps_windows_only, checkpoints=count) for count in (0, 5))
    assert five.total(2) - none.total(2) == 2 * 5 * each
