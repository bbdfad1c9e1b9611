"""What the `llamacpp` engine accepts in models.toml."""

from __future__ import annotations

from typing import Final

from roost.cluster.model_spec import EngineKind
from roost.cluster.models.options import OptionRule
from roost.cluster.models.sources import check_file_source

KIND: Final = EngineKind(
    factory="roost.worker.engines.llamacpp.engine:create",
    check=lambda spec: check_file_source(spec.source, spec.engine),
    lacks_pictures=lambda _: True,
    data_options=frozenset({"threads", "batch_tokens", "chat_template"}),
    options={
        "threads": OptionRule(
            1, 256, meaning="CPU threads. They affect the output. Default: the worker's `--threads` if set, else 1 for decoding."
        ),
        "batch_tokens": OptionRule(1, 8192, meaning="Prefill chunk size."),
        "chat_template": OptionRule(meaning="A Jinja chat template. Default: the file's."),
    },
)
