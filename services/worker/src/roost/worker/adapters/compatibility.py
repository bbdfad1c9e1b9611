"""Decide whether a file is a LoRA adapter that fits a base model. No IO."""

from typing import Final

from roost.infra.gguf.header import Header

_A, _B = ".lora_a", ".lora_b"
_TRANSPOSED: Final = "token_embd.weight"  # llama.cpp stores this tensor's adapter the other way round
_IGNORED: Final = "_norm.weight"  # llama.cpp skips these tensors of an adapter


def why_not_adapter(adapter: Header) -> str:
    """Return why a GGUF file is not a complete LoRA adapter, or "" if it is one."""
    if adapter.metadata.get("general.type") != "adapter" or adapter.metadata.get("adapter.type") != "lora":
        return "is not a LoRA adapter; for a whole model, remove `base` from its entry"
    names = [name for name in adapter.tensor_shapes if not name.endswith(_IGNORED)]
    for name in names:
        weight, half = name[: -len(_A)], name[-len(_A) :]
        if half not in (_A, _B) or any(len(adapter.tensor_shapes.get(weight + each, ())) < 2 for each in (_A, _B)):
            return f"has the tensor {name[:80]!r}, which is not half of a LoRA pair; convert the adapter again"
    return "" if names else "has no LoRA weights; convert the adapter again"


def why_mismatched(adapter: Header, base: Header) -> str:
    """Return how a complete GGUF adapter differs from the model that it is loaded into, or "" if the two match."""
    made_for, architecture = (str(each.metadata.get("general.architecture", ""))[:64] for each in (adapter, base))
    if made_for != architecture:
        return f"it was made for the architecture {made_for!r}, not {architecture!r}"
    for name, a in adapter.tensor_shapes.items():
        if name.endswith(_A):
            weight = name.removesuffix(_A)
            b, shape = adapter.tensor_shapes[weight + _B], base.tensor_shapes.get(weight)
            if shape is None:
                return f"the model has no tensor {weight[:80]!r}"
            sides, ranks = ((b[1], a[1]), (a[0], b[0])) if weight == _TRANSPOSED else ((a[0], b[1]), (a[1], b[0]))
            if sides != shape[:2] or ranks[0] != ranks[1]:
                return f"its weights for {weight[:80]!r} are {sides[0]} x {sides[1]}, and the model's are {' x '.join(map(str, shape))}"
    return ""
