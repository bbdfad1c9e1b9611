"""How servers are asked to continue a text: one dialect each, as a value that says where to send what. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, Protocol

from roost.cluster.chat import Chat, Prompt
from roost.cluster.errors import InvalidField
from roost.cluster.fingerprints import WEIGHTS
from roost.worker.engines.interface import NO_CHAT_TEMPLATE, Resume, Sampling
from roost.worker.engines.openai.resume_rules import Continues, can_continue
from roost.worker.engines.openai.wire import Server, continued, path_of, request_body
from roost.worker.engines.replay import TokenReplay, plan_replay
from roost.worker.engines.seeds import token_seed

BATCHED: Final = "llama-server computes its requests together, which may change a text"


@dataclass(frozen=True, slots=True)
class UpstreamRequest:
    """One request. `told` is the text that its answer continues, `approximate_because` is PromptRead's.

    `lack` is what to tell the caller where the server has no such way; empty: every server has it, and one without is broken.
    `can_continue` is false where a resumed stream must be rerun from the start (see `resume_rules`).
    """

    url: str
    body: Mapping[str, object]
    told: str = ""
    approximate_because: str = ""
    lack: str = ""
    can_continue: bool = True


class Dialect(Protocol):
    """What one kind of server understands."""

    continues: Continues
    can_chat: bool

    @property
    def fingerprint(self) -> str:
        """See `LoadedModel.fingerprint`."""

    def ask(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        """Raises InvalidField where what was told cannot be continued there."""


class Completions:
    """OpenAI's own. What the server runs is not known and it takes no ids, so a continuation is by text, and never exact."""

    def __init__(self, server: Server, fingerprint: str = "", continues: Continues = Continues.NOTHING) -> None:
        self._server = server
        self.continues = continues
        self.can_chat = True
        self.fingerprint = fingerprint or f"engine=openai;{WEIGHTS}={server.model}"

    def ask(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        """See `Dialect.ask`."""
        url = f"{self._server.base_url}{path_of(prompt)}"
        is_continued = can_continue(prompt, self.continues)
        if resume is None or not resume.first_index:
            return UpstreamRequest(url, request_body(self._server.model, prompt, sampling), can_continue=is_continued)
        if not resume.text:
            raise InvalidField("generated.text", "is needed: this engine continues text, and was given none")
        approximate_because = plan_replay(resume, self.fingerprint).approximate_because
        if not is_continued:
            return UpstreamRequest(url, request_body(self._server.model, prompt, sampling), "", approximate_because, can_continue=False)
        body = request_body(self._server.model, continued(prompt, resume.text), left(sampling, resume))
        return UpstreamRequest(url, body, resume.text, approximate_because)


class LlamaServer:
    """llama-server's /completion, which tells ids and goes on from them: what was told is read as it was written, not cut anew."""

    def __init__(self, root_url: str, fingerprint: str, vocabulary: int, *, can_chat: bool = True) -> None:
        self._url = f"{root_url}/completion"
        self._chats = Completions(Server(f"{root_url}/v1", "", 0.0, 0.0, "none", lists_all=False), fingerprint, Continues.BOTH)
        self.can_chat = can_chat
        self.continues = Continues.BOTH
        self._vocabulary = vocabulary
        self.fingerprint = fingerprint

    def ask(self, prompt: Prompt, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        """See `Dialect.ask`."""
        if isinstance(prompt, Chat):
            return self._ask_chat(prompt, sampling, resume)
        if resume is None or not resume.first_index:
            return UpstreamRequest(self._url, completion_body(prompt, sampling))
        replay = plan_replay(resume, self.fingerprint)
        for at, token in enumerate(replay.ids):
            if not 0 <= token < self._vocabulary:
                raise InvalidField(f"generated.ids[{at}]", f"is {token}, which is no token of this model")
        body = completion_body(prompt, left(sampling, resume), replay)
        return UpstreamRequest(self._url, body, resume.text, replay.approximate_because or BATCHED)

    def _ask_chat(self, chat: Chat, sampling: Sampling, resume: Resume | None) -> UpstreamRequest:
        """By its chat API, which knows tools and reasoning and tells no ids."""
        if not self.can_chat:
            raise InvalidField("messages", NO_CHAT_TEMPLATE)
        ask = self._chats.ask(chat, sampling, resume)
        return replace(ask, body={**ask.body, "return_progress": True})


def left(sampling: Sampling, resume: Resume) -> Sampling:
    """For the tokens that are still to come. Their draws are not those of the first ones again."""
    seed = sampling.seed if sampling.seed is None else token_seed(sampling.seed, resume.first_index)
    return replace(sampling, max_tokens=max(1, sampling.max_tokens - resume.first_index), seed=seed)


def completion_body(prompt: str, sampling: Sampling, replay: TokenReplay | None = None) -> Mapping[str, object]:
    """What is asked of /completion. All that changes a text is said: the server's own defaults cut what is unlikely."""
    ids = [] if replay is None else list(replay.ids)
    text = prompt if replay is None else prompt + replay.text
    likely = {} if sampling.logprobs is None else {"n_probs": max(1, sampling.logprobs)}  # 0 would be none at all
    return {
        **likely,
        "prompt": [text, *ids] if ids else text,
        "n_predict": sampling.max_tokens,
        "temperature": sampling.temperature,
        "top_k": sampling.top_k,
        "top_p": sampling.top_p,
        "min_p": 0.0,
        "seed": 0 if sampling.seed is None else sampling.seed,
        "presence_penalty": sampling.presence_penalty,
        "frequency_penalty": sampling.frequency_penalty,
        "repeat_penalty": sampling.repeat_penalty,
        "stream": True,
        "return_tokens": True,
        "return_progress": True,
    }
