"""Find the chat template and the tokenizer with which a model's server makes its prompts. Blocks."""

from typing import Final, NamedTuple

from roost.cluster.model_spec import LLAMA_SERVER, ModelSpec
from roost.infra.gguf.header import find_template
from roost.worker.engines.command.families.hub_model import TOKENIZER_FILE, default_template, has_own_tokenizer_code
from roost.worker.engines.server_flags import has_flag
from roost.worker.model_files.download.hub_models import describing_files, has_family, local_folder
from roost.worker.model_files.store.model_store import ModelStore

# With these, vLLM or SGLang may use other files, or cut a prompt.
_OTHER_PROMPT_FLAGS: Final = (
    "--config", "--tokenizer", "--tokenizer-path", "--tokenizer-revision", "--tokenizer-mode", "--skip-tokenizer-init", "--chat-template",
    "--allow-auto-truncate", "--middleware",
)  # fmt: skip


class PromptFiles(NamedTuple):
    """The text of a model's chat template, and the path of its tokenizer.json. Either may be ""."""

    template: str
    tokenizer: str = ""


def may_change_prompts(entry: ModelSpec) -> bool:
    """Return whether an entry's arguments let its server make or cut prompts otherwise than the model's files say."""
    return has_flag(entry.args, *_OTHER_PROMPT_FLAGS)


def read_prompt_files(entry: ModelSpec, store: ModelStore) -> PromptFiles | None:
    """Return None if the files are not on disk, or the server may not follow them. A GGUF model needs none. Raises OSError."""
    if entry.engine == LLAMA_SERVER:
        path = store.existing_file(entry)
        stored = "" if path is None else find_template(path).decode(errors="replace")
        return PromptFiles(str(entry.options.get("chat_template", "")) or stored)
    if not has_family(entry) or may_change_prompts(entry):
        return None
    folder = local_folder(entry, next(iter(store.files_of(entry)), None))
    if folder is None or not (folder / TOKENIZER_FILE).is_file():
        return None
    files = describing_files(folder)
    return None if has_own_tokenizer_code(files) else PromptFiles(default_template(files), str(folder / TOKENIZER_FILE))
