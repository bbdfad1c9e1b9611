"""Published storage and inference speeds with their sources, and the simulated engine's latency model.

1 GB is 1e9 bytes. Derived figures (size divided by a published median load time) are marked. The numbers describe other hardware: use them
to compare placement policies, not as measurements of this machine.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.prefix import TOKEN_BYTES

GB: Final = 1e9

# Read bandwidth for model weights, in bytes per second.
BANDWIDTH_BY_TIER: Final[Mapping[str, float]] = {
    # Derived from the load times published with ServerlessLLM (Fu et al., OSDI 2024; repository ServerlessLLM/ServerlessLLM,
    # benchmarks/results, Apache-2.0): size / median of 30 loads.
    "published-serverlessllm-nvme-raid0": 12.6 * GB,  # opt-6.7b 13.3 GB in 1.055 s, A5000, 2 x NVMe PCIe 4 RAID 0
    "published-safetensors-nvme-raid0": 2.7 * GB,  # opt-6.7b 13.3 GB in 4.947 s, same machine
    "published-serverlessllm-h100": 23.8 * GB,  # Llama-3.1-8B 16.06 GB in 0.674 s, H100
    "published-safetensors-h100": 3.6 * GB,  # Llama-3.1-8B 16.06 GB in 4.507 s, same machine
    # Nominal figures of the interface; real loads are slower.
    "pinned-memory-pcie4": 25 * GB,  # PCI Express 4.0 x16: 31.5 GB/s raw (PCI-SIG), about 25 GB/s for large copies
    "nvme-pcie4": 5.5 * GB,  # one PCIe 4 x4 drive, sequential read as data sheets give it: 5-7 GB/s
    "nvme-pcie4-raid0": 12 * GB,  # two of them
    "sata-ssd": 0.5 * GB,  # SATA 3: 6 Gbit/s with 8b/10b coding, 0.55 GB/s at best
    "network-10gbe": 1.25 * GB,  # line rate, IEEE 802.3
    "network-25gbe": 3.1 * GB,
    "network-100gbe": 12.5 * GB,
}


@dataclass(frozen=True, slots=True)
class TokenTimes:
    """Prefill and decode times from one published benchmark, in seconds. At full concurrency they are `load_factor` times as long."""

    size_bytes: float
    prefill_overhead_s: float
    prefill_s_per_token: float
    decode_s_per_token: float
    load_factor: float


# llm-d-inference-sim (Apache-2.0), its latency profiles: prefill overhead and time per token, inter-token latency and
# time-factor-under-load. The size is the model's parameters times two bytes.
TIMES_BY_PROFILE: Final[Mapping[str, TokenTimes]] = {
    "8b-h100": TokenTimes(16.06 * GB, 0.030, 250e-6, 0.012, 2.0),
    "70b-h100-tp8": TokenTimes(138.0 * GB, 0.080, 500e-6, 0.025, 3.0),
    "small-l40s": TokenTimes(5.3 * GB, 0.020, 350e-6, 0.015, 1.5),
}

# KV cache size, which a migration transfers. From the Llama 3.1 8B config: 32 layers x 8 KV heads x 128 dimensions x 2 (keys and values) x
# 2 bytes. We assume that other models scale with the size of their weights.
KV_BYTES_PER_TOKEN: Final = 32 * 8 * 128 * 2 * 2 / (16.06 * GB)  # per byte of weights
KV_TRANSFER_BANDWIDTH: Final = BANDWIDTH_BY_TIER["network-10gbe"]

DEFAULT_TIER: Final = "published-safetensors-h100"
DEFAULT_PROFILE: Final = "8b-h100"


@dataclass(frozen=True, slots=True)
class SimulatedSpeed:
    """The latencies of a simulated model, in seconds. `time_scale` multiplies all of them: 0.01 is 100 times faster, 0.0 is instant."""

    size_bytes: int
    bandwidth_bytes_per_s: float
    times: TokenTimes
    max_parallel: int = 1
    time_scale: float = 1.0

    def load_s(self) -> float:
        """Return the load time: size divided by bandwidth."""
        return self.time_scale * self.size_bytes / self.bandwidth_bytes_per_s

    def prefill_s(self, prompt_tokens: int, running: int) -> float:
        """Return the prefill time with `running` concurrent generations, including this one."""
        seconds = self.times.prefill_overhead_s + prompt_tokens * self.times.prefill_s_per_token
        return self._factor(running) * seconds

    def decode_s(self, running: int) -> float:
        """Return the time per output token with `running` concurrent generations, including this one."""
        return self._factor(running) * self.times.decode_s_per_token

    def kv_transfer_s(self, tokens: int) -> float:
        """Return the time to transfer the KV cache of `tokens` tokens from another worker."""
        return self.time_scale * tokens * KV_BYTES_PER_TOKEN * self.size_bytes / KV_TRANSFER_BANDWIDTH

    def _factor(self, running: int) -> float:
        """Return the factor that converts a published per-token latency into this simulated model's latency.

        Latency is assumed to be proportional to model size. As in llm-d-inference-sim, it also grows linearly with the number of `running`
        requests, and is `load_factor` times as high at full concurrency.
        """
        others = min(running, self.max_parallel) - 1
        slowdown = 1.0 + (self.times.load_factor - 1.0) * others / (self.max_parallel - 1) if others > 0 else 1.0
        return self.time_scale * (self.size_bytes / self.times.size_bytes) * slowdown


def speed_of(spec: ModelSpec, time_scale: float) -> SimulatedSpeed:
    """Return the latencies to simulate for a model, from its options `tier` (storage type), `profile` (benchmark) and `time_scale`."""
    own_scale = spec.options.get("time_scale", 1.0)
    return SimulatedSpeed(
        size_bytes=spec.size_bytes,
        bandwidth_bytes_per_s=BANDWIDTH_BY_TIER[str(spec.options.get("tier", DEFAULT_TIER))],
        times=TIMES_BY_PROFILE[str(spec.options.get("profile", DEFAULT_PROFILE))],
        max_parallel=spec.max_parallel,
        time_scale=time_scale * float(own_scale),
    )


def estimated_tokens(text: str) -> int:
    """Estimate the token count as a quarter of the UTF-8 bytes, at least 1."""
    return max(1, -(-len(text.encode("utf-8", "replace")) // TOKEN_BYTES))
