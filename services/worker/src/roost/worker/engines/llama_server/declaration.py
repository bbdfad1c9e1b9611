"""What the `llama-server` engine accepts in models.toml, and the routes that it serves."""

from typing import Final

from roost.cluster.errors import InvalidField
from roost.cluster.model_spec import DEFAULT_CONTEXT_TOKENS, EngineKind, ModelSpec
from roost.cluster.models.options import OptionRule
from roost.cluster.models.sources import check_file_source, is_fetched, is_hub_repository
from roost.relay.routes import Task, paths_of
from roost.worker.engines.gguf.pooling import RANK
from roost.worker.engines.gguf.settings import MTP, batch_tokens_of, mtp_tokens_of

POOLINGS: Final = ("cls", "last", "mean", RANK)  # how token vectors are combined: into an embedding, or into a reranker's score
CACHE_TYPES: Final = ("f32", "f16", "bf16", "q8_0", "q5_1", "q5_0", "q4_1", "q4_0", "iq4_nl")  # llama.cpp's KV cache types
NGRAM_MODES: Final = ("ngram-mod", "ngram-simple", "ngram-map-k", "ngram-map-k4v", "ngram-cache")  # llama.cpp's --spec-type

_RERANKER_ROUTES: Final = paths_of(Task.RERANK, Task.TOKENIZE)
_EMBEDDER_ROUTES: Final = paths_of(Task.EMBED, Task.TOKENIZE)
_ROUTES: Final = paths_of(Task.GENERATE, Task.EMBED, Task.TOKENIZE)
_ADAPTER_ROUTES: Final = paths_of(Task.GENERATE, Task.TOKENIZE)  # llama.cpp computes embeddings without the request's adapter


def _check(spec: ModelSpec) -> None:
    check_file_source(spec.source, spec.engine)
    _check_speculation(spec)
    _check_exact(spec)
    is_remote = not spec.source.startswith("path:")  # a local file needs no extension
    if not spec.mmproj.isprintable() or is_fetched(spec.mmproj) or (spec.mmproj and is_remote and not spec.mmproj.endswith(".gguf")):
        raise InvalidField(
            "options.mmproj", f"must be the path of a .gguf file, absolute or relative to the model (got {spec.mmproj[:120]!r})"
        )


def _check_speculation(spec: ModelSpec) -> None:
    draft = str(spec.options.get("draft", ""))
    if "draft" in spec.options and (not draft.isprintable() or is_fetched(draft) or not draft.endswith(".gguf")):
        raise InvalidField("options.draft", f"must be the path of a .gguf file, absolute or relative to the model (got {draft[:120]!r})")
    has_mtp = spec.options.get("speculative") == MTP
    if has_mtp and batch_tokens_of(spec) <= (least := mtp_tokens_of(spec) + 1):  # llama.cpp would abort
        raise InvalidField("options.batch_tokens", f"must be more than {least}, which is options.draft_tokens + 1")
    if "draft_tokens" in spec.options and not (draft or has_mtp):
        raise InvalidField("options.draft_tokens", f'needs a draft model in options.draft, or options.speculative = "{MTP}"')


def _check_exact(spec: ModelSpec) -> None:
    if not spec.is_exact:
        return
    for key, value in (("gpus", spec.gpus), ("options.n_gpu_layers", spec.options.get("n_gpu_layers"))):
        if value:
            raise InvalidField(key, "must be 0 with exact = true, because the text would depend on the GPU and on how many layers fit")
    for name in ("speculative", "draft"):
        if name in spec.options:
            raise InvalidField(f"options.{name}", "does not go with exact = true, because the text would depend on earlier requests")


def _routes(spec: ModelSpec) -> frozenset[str]:
    if spec.base:
        return _ADAPTER_ROUTES
    if spec.options.get("pooling") == RANK:
        return _RERANKER_ROUTES
    if spec.is_encoder:
        return _EMBEDDER_ROUTES
    is_known = "pooling" in spec.options or spec.context_bytes > 0  # until its file has been read, the model may be a reranker
    return _ROUTES if is_known else _ROUTES | _RERANKER_ROUTES


def _check_adapter(spec: ModelSpec) -> None:
    if "pooling" in spec.options:
        raise InvalidField("base", f"{spec.base!r} is an embedding or reranking model, to which llama.cpp applies no adapter")
    if spec.source.startswith(("quantize:", "package:")) or is_hub_repository(spec.source):
        fix = "convert a PEFT folder with llama.cpp's convert_lora_to_gguf.py"
        raise InvalidField("source", f"must be the path, URL or hub file of a GGUF adapter (got {spec.source[:120]!r}); {fix}")
    check_file_source(spec.source, spec.engine)


KIND: Final = EngineKind(
    factory="roost.worker.engines.llama_server.engine:LlamaServerEngine",
    data_options=frozenset(
        {
            "threads",
            "batch_tokens",
            "chat_template",
            "n_gpu_layers",
            "flash_attn",
            "cache_type_k",
            "cache_type_v",
            "pooling",
            "mmproj",
            "max_adapters",
            "speculative",
            "draft_tokens",
        }
    ),
    check=_check,
    check_adapter=_check_adapter,
    keys=("gpus",),
    options={
        "threads": OptionRule(1, 256, meaning="CPU threads. Default: the worker's `--threads`. Without that, an exact model decodes on 1."),
        "batch_tokens": OptionRule(
            1,
            8192,
            meaning="Prefill chunk size. On a CPU, smaller chunks stall other streams for less time. Default: 512, or 128 per thread if "
            "that is less for a dense text model on a CPU. An encoder's inputs must fit in it, so its default is the context length.",
        ),
        "chat_template": OptionRule(meaning="A Jinja chat template, without `tojson(sort_keys=true)`. Default: the file's."),
        "n_gpu_layers": OptionRule(0, 10_000, meaning="Layers to run on GPUs. Default: as many as fit."),
        "flash_attn": OptionRule(choices=("auto", "on", "off"), meaning="Flash attention. Default: `auto`."),
        "cache_type_k": OptionRule(choices=CACHE_TYPES, meaning="KV cache type; `q8_0` halves its memory. Default: `f16`."),
        "cache_type_v": OptionRule(choices=CACHE_TYPES, meaning="As `cache_type_k`."),
        "pooling": OptionRule(
            choices=POOLINGS,
            meaning="For embeddings; `rank` makes a reranker without chat or embeddings. If it is set, KV caches are not "
            "saved or migrated. Default: the file's, else `rank` for an encoder with a classification head, else `last`.",
        ),
        "mmproj": OptionRule(
            meaning="The projector for image input, relative to the model's folder. For a downloaded model it may lie anywhere in the "
            "repository, is also looked for in the folders above, and has no checksum."
        ),
        "speculative": OptionRule(
            choices=(*NGRAM_MODES, MTP),
            meaning="Speculative decoding from the n-grams of earlier text, or with a multi-token prediction head: the one in "
            "`options.draft`, or else in the model's file. Default: off.",
        ),
        "draft": OptionRule(
            meaning="A draft model for speculative decoding: a small GGUF file with the same vocabulary, absolute or relative to the "
            "model's folder."
        ),
        "draft_tokens": OptionRule(1, 64, meaning="The most tokens that the draft model or the head proposes at a time. Default: 3."),
        "max_adapters": OptionRule(1, 1024, meaning="The most LoRA adapters in memory."),
        "routes": OptionRule(meaning='Further POST paths to forward, such as "/classify, /pooling". The JSON body must name the `model`.'),
    },
    routes=_routes,
    lacks_pictures=lambda spec: not (spec.mmproj or spec.base),  # an adapter's entry does not show its base model's projector
    default_limits=lambda _: (DEFAULT_CONTEXT_TOKENS, 4),
    can_grow_slots=lambda _: True,
)
