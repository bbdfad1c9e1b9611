"""The state of one request on this worker, across its attempts. No IO."""

from dataclasses import dataclass

from roost.cluster.catalogue import ModelSpec
from roost.worker.context.cut_responses import HeldEnding
from roost.worker.context.request_fit import RequestFit
from roost.worker.core.jobs import Job
from roost.worker.engines.adapter_model import AdapterModel
from roost.worker.engines.interface import Resume
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.requests.generation import GenerationRequest
from roost.worker.requests.progress import RequestProgress


@dataclass(slots=True)
class AdmittedRequest:
    """An admitted request. `spec` is the model or adapter that it names, and `adapter` its hold on that adapter."""

    request: GenerationRequest
    spec: ModelSpec
    body: UpstreamBody
    job: Job
    fit: RequestFit
    progress: RequestProgress
    adapter: AdapterModel | None = None
    resume: Resume | None = None
    known_fingerprint: str = ""  # to its caller
    ending: HeldEnding | None = None  # on a vLLM or SGLang server that could grow
    cut_tokens: int = 0  # of prompt and output, when such a server last cut it
    has_begun: bool = False  # an attempt has finished its prefill
    is_answered: bool = False
    is_queued: bool = False  # it must wait for another grant
    is_moving: bool = False  # that grant is another replica's
    has_left_silence: bool = False  # it has moved off a silent replica, which it may do once

    @property
    def can_move(self) -> bool:
        """Whether another replica could run it from the start, unnoticed by its caller."""
        is_paused = self.resume is not None and self.resume.paused is not None
        return not (self.has_begun or self.job.has_output or is_paused)

    def release_adapter(self) -> None:
        if self.adapter is not None:
            self.adapter.release()
            self.adapter = None
