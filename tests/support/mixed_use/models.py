"""The tiny models, and plain llama.cpp as the judge of their answers."""

import math
from contextlib import ExitStack

import gguf
from installed_servers import plain_llama
from scripted_gguf import QWEN_TEMPLATE, call_pieces, unique_words, write_reciter
from tiny_encoders import write_tiny_bert
from tiny_gguf import write_tiny_gguf, write_tiny_hybrid_gguf

TRAINED_TOKENS = 16_384
NEAR_TIE = 0.3  # between log probabilities; the tokens of a wrong context are several apart
WORDS = [first + second for first in "bcdfghklmnprstvwz" for second in "aeiou"]
VARIANT_SYSTEM = "ba be bi bo bu"
PULLED = "org/pulled-GGUF:Q8_0"
EMBEDDER = "embedder"
# It reasons, says a sentence and calls a tool, whatever its sampling. The call takes more than half of its context.
WRITER = "writer"
WRITER_TEXT = "Now" + "".join(unique_words(10))
FILE_WORDS = unique_words(2200, 50)
_WRITER_PIECES = [
    "<think>",
    "\nFirst",
    *unique_words(40, 10),
    ".\n",
    "</think>",
    "\n\n",
    "Now",
    *unique_words(10),
    *call_pieces(FILE_WORDS),
]
WRITER_TOKENS = len(_WRITER_PIECES) + 1
# The files that may answer for each name.
FILES = {
    "dense": ["dense"],
    "dense-variant": ["dense"],
    "drafted": ["dense"],
    "window": ["window"],
    "hybrid": ["hybrid"],
    "added": ["moe"],
    "group": ["window", "dense"],
    PULLED: ["moe"],
}
TEMPLATE = (
    "{% for t in tools or [] %}tool {{ t.function.name }} {% endfor %}"
    "{% for m in messages %}{{ m.role }} {{ (m.content or '') | trim }} "
    "{% for c in m.tool_calls or [] %}"
    '<tool_call>{"name": "{{ c.function.name }}", "arguments": {{ c.function.arguments | tojson }} }</tool_call> '
    "{% endfor %}{% endfor %}"
    "{% if add_generation_prompt %}assistant{% endif %}"
)


def write_models(folder):
    folder.mkdir()
    common = {"trained": TRAINED_TOKENS, "only_words": True}
    write_tiny_gguf(folder / "dense.gguf", seed=1, chat_template=TEMPLATE, **common)
    write_tiny_gguf(folder / "draft.gguf", seed=1, blocks=1, **common)
    write_tiny_gguf(folder / "window.gguf", seed=2, window=128, chat_template=TEMPLATE, **common)
    # Both experts are always used. A near tie in the choice among more would change the output, and no API shows such a tie.
    write_tiny_gguf(folder / "moe.gguf", seed=3, experts=2, chat_template=TEMPLATE, **common)
    write_tiny_hybrid_gguf(folder / "hybrid.gguf", seed=4, **common)
    write_reciter(folder / f"{WRITER}.gguf", QWEN_TEMPLATE, _WRITER_PIECES, trained=4096)
    write_tiny_bert(folder / f"{EMBEDDER}.gguf", pooling=gguf.PoolingType.MEAN)


def catalogue(folder, window_settings=""):
    return f"""
[models.dense]
source = "path:{folder}/dense.gguf"
variants.dense-variant.system = "{VARIANT_SYSTEM}"

[models.drafted]
source = "path:{folder}/dense.gguf"
options.draft = "draft.gguf"

[models.window]
source = "path:{folder}/window.gguf"
{window_settings}

[models.hybrid]
source = "path:{folder}/hybrid.gguf"

[models.{WRITER}]
source = "path:{folder}/{WRITER}.gguf"

[models.{EMBEDDER}]
source = "path:{folder}/{EMBEDDER}.gguf"

[groups.group]
models = ["window", "dense"]
"""


class PlainServers(ExitStack):
    """A plain llama.cpp for each file, which starts when it is first needed."""

    def __init__(self, folder):
        super().__init__()
        self._folder = folder
        self._servers = {}

    def _post(self, file, path, **body):
        if file not in self._servers:
            (logs := self._folder / f"plain-{file}").mkdir()
            flags = ["--threads", "1", "--parallel", "1", *(["--embeddings"] if file == EMBEDDER else [])]
            self._servers[file] = self.enter_context(plain_llama(logs, self._folder / f"{file}.gguf", *flags))
        return self._servers[file].post(path, **body).raise_for_status().json()

    def judge(self, file, request, words):
        """Return the prompt's number of tokens, and why `words` are not the start of this file's answer, or ""."""
        prompt = request.prompt
        if not prompt:
            messages = request.messages
            if request.model == "dense-variant" and messages[0]["role"] != "system":
                messages = [{"role": "system", "content": VARIANT_SYSTEM}, *messages]
            prompt = self._post(file, "/apply-template", messages=messages, tools=request.tools)["prompt"]
        prompt_tokens = len(self._post(file, "/tokenize", content=prompt, add_special=True)["tokens"])
        done = 0
        while done < len(words):
            start = " ".join([prompt, *words[:done]])
            steps = self._post(file, "/completion", prompt=start, n_predict=min(64, len(words) - done), temperature=0, n_probs=5)
            for step in steps["completion_probabilities"]:
                word = words[done]
                done += 1
                if step["token"].strip() == word:
                    continue
                odds = {each["token"].strip(): each["logprob"] for each in step["top_logprobs"]}
                if (gap := step["logprob"] - odds.get(word, -math.inf)) > NEAR_TIE:
                    return prompt_tokens, f"word {done} is {word!r}, but llama.cpp has {step['token']!r}, which is likelier by {gap:.2f}"
                break
        return prompt_tokens, ""

    def embedding(self, text):
        return self._post(EMBEDDER, "/v1/embeddings", input=text)["data"][0]["embedding"]
