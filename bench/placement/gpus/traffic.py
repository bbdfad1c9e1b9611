"""Draw traffic for many models from ServeGen's customers, Azure's chats, Chatbot Arena and Chutes, and score a run of it."""

import csv
import gzip
import json
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final, NamedTuple

from roost.sim import Ask, BatchingServer

GB: Final = 10**9
CARD_BYTES: Final = 79_500_000_000
OVERHEAD_BYTES: Final = 2 * GB
CACHE_TOKENS: Final = 32_000
SLOTS: Final = 64
WINDOW_S: Final = 600.0  # of ServeGen's rates
MAX_PROMPT_TOKENS: Final = 8000
MAX_ANSWER_TOKENS: Final = 2000
GOOD_TTFT_S: Final = 10.0
GOOD_TOKEN_S: Final = 0.1
HEAVY_PROMPTS: Final = 5  # times Azure's lengths
HEAVY_RAMP_S: Final = 900.0
HEAVY_WARM_UP_S: Final = 1200.0
CHUTES_MODELS: Final = 40
CHUTES_S: Final = 7200.0
CHUTES_MOST_PER_HOUR: Final = 600
CHUTES_LEAST_GAP_S: Final = 0.5  # a model's median
LENGTH_DEVIATION: Final = 0.7  # of a length's logarithm


class Model(NamedTuple):
    """A model that is quantised to fit one GPU. Its speeds are the default server's, scaled by the roofline."""

    billions: float
    weights_gb: float
    token_kb: int
    slowness: float = 1.0

    @property
    def weights_bytes(self) -> int:
        return round(self.weights_gb * GB)

    @property
    def size_bytes(self) -> int:
        return self.server.fixed_bytes + CACHE_TOKENS * self.server.kv_token_bytes

    @property
    def server(self) -> BatchingServer:
        usual = BatchingServer()
        return BatchingServer(
            step_s=0.001 + 0.005 * self.weights_gb / 16,
            token_s=usual.token_s * self.billions / 8,
            attend_s=usual.attend_s * (self.billions / 8) ** 0.67,
            read_s=usual.read_s * self.token_kb / 131,
            kv_token_bytes=1000 * self.token_kb,
            slowness=self.slowness,
            fixed_bytes=self.weights_bytes + OVERHEAD_BYTES,
        )


LARGEST: Final = Model(70, 40, 328)
MODELS: Final = (
    *[Model(1, 2.5, 33)] * 2,
    *[Model(3, 6.4, 115)] * 2,
    *[Model(8, 16, 131)] * 3,
    Model(14, 29.5, 164),
    Model(32, 34, 262),
    LARGEST,
)

SMALL_CARD_BYTES: Final = 23_500_000_000
SMALL_CARD_MODELS: Final = tuple(
    [Model(*each)._replace(slowness=3.3) for each in ((8, 9, 131), (3, 6.4, 115), (14, 10, 164), (1, 2.5, 33), (8, 16, 131))]
)
ARENA_STRETCH: Final = 12  # to 2 hours


class Traffic(NamedTuple):
    """The models, most requested first, and their requests. The first `warm_up` requests are not scored."""

    models: list[Model]
    asks: list[Ask]
    warm_up: int
    card_bytes: int = CARD_BYTES
    good_ttft_s: float = GOOD_TTFT_S


class Score(NamedTuple):
    """The percentage of good requests: of all, and of the mean model's, which rare models weigh in."""

    good: float
    by_model: float
    loads: int
    worst_model: int = 0  # with the most requests that were not good


class _Customer(NamedTuple):
    rates: list[float]
    variations: list[float]
    prompts: list[int]
    answers: list[int]


@cache
def _customers(folder: Path) -> list[_Customer]:
    with gzip.open(folder / "many_models/servegen_clients.jsonl.gz") as file:
        rows = [json.loads(line) for line in file]
    return [_Customer(row["rate"], row["cv"], row["prompt"], row["answer"]) for row in rows if row["prompt"]]


@cache
def _chat_lengths(folder: Path) -> list[tuple[int, int]]:
    with gzip.open(folder / "azure_llm_2023/AzureLLMInferenceTrace_conv.csv.gz", "rt") as file:
        return [(int(row["ContextTokens"]), int(row["GeneratedTokens"])) for row in csv.DictReader(file)]


def _customers_asks(folder: Path, rng: Random, count: int, windows: int, rate: float, bounds: tuple[float, float]) -> Iterator[Ask]:
    """Give each of `count` customers with a mean rate within `bounds` a model, and thin their requests at random to `rate` in all."""
    customers = _customers(folder)
    first = rng.randrange(len(customers[0].rates) - windows)
    means = [(fmean(each.rates[first : first + windows]), each) for each in customers]
    chosen = rng.sample([pair for pair in means if bounds[0] < pair[0] <= bounds[1]], count)
    kept_share = min(0.999, rate / sum([mean for mean, _ in chosen]))
    for model, (_, customer) in enumerate(chosen):
        for window in range(windows):
            expected = kept_share * customer.rates[first + window] * WINDOW_S
            for share in _arrival_shares(rng, int(expected + rng.random()), customer.variations[first + window], kept_share):
                yield Ask(WINDOW_S * (window + share), model, rng.choice(customer.prompts), rng.choice(customer.answers))


def _arrival_shares(rng: Random, count: int, variation: float, kept_share: float) -> Iterator[float]:
    """Spread arrivals over a window. A gap is the sum of the recorded gaps that the thinning has merged."""
    shape = max(0.3, variation) ** -2
    merged = [1 + int(math.log1p(-rng.random()) / math.log1p(-kept_share)) for _ in range(count)]
    gaps = [1e-9 + rng.gammavariate(shape * each, 1.0) for each in merged]
    share, total = rng.random(), sum(gaps)
    for gap in gaps:
        share += gap / total
        yield share % 1.0


@cache
def draw_traffic(folder: Path, name: str, seed: int) -> Traffic:
    """Draw traffic of one kind.

    - `one` busy 70B model.
    - A `market` of 40 mostly quiet models, or the 27 of Chatbot `arena`.
    - 12 `busy` models on 24 GB GPUs.
    - `heavy` long prompts for 16 models, of which the largest are busiest.
    - 40 of the quieter models of `chutes`, at their recorded rates.
    """
    rng = Random(f"{name} {seed}")
    lengths = _chat_lengths(folder)
    if name == "one":
        asks = [Ask(rng.uniform(0.0, 1000.0), 0, *rng.choice(lengths)) for _ in range(5000)]
    elif name == "market":
        asks = list(_customers_asks(folder, rng, 40, 12, 0.8, (0.05, 30.0)))
    elif name == "busy":
        asks = list(_customers_asks(folder, rng, 12, 6, 2.5, (0.5, 30.0)))
    elif name == "arena":
        asks = _arena_asks(folder)
    elif name == "chutes":
        asks = list(_chutes_asks(folder, rng))
    else:
        ramped = [each for each in _customers_asks(folder, rng, 16, 4, 3.0, (0.5, 100.0)) if rng.random() < each.at_s / HEAVY_RAMP_S]
        drawn = zip(ramped, rng.choices(lengths, k=len(ramped)), strict=True)
        asks = [Ask(each.at_s, each.model, HEAVY_PROMPTS * prompt, answer) for each, (prompt, answer) in drawn]
    ranks = {model: rank for rank, (model, _) in enumerate(Counter([each.model for each in asks]).most_common())}
    kinds = SMALL_CARD_MODELS if name == "busy" else MODELS
    models = [LARGEST] if name == "one" else [each for _ in ranks for each in rng.sample(kinds, len(kinds))][: len(ranks)]
    asks.sort(key=lambda each: each.at_s)
    asks = [_bounded(each, ranks[each.model], number) for number, each in enumerate(asks, 1)]
    if name == "heavy":
        return Traffic(sorted(models, reverse=True), asks, sum([each.at_s < HEAVY_WARM_UP_S for each in asks]))
    return Traffic(models, asks, len(asks) // 4, SMALL_CARD_BYTES if name == "busy" else CARD_BYTES)


def _arena_asks(folder: Path) -> list[Ask]:
    with (folder / "lmsys_arena_vtc/arena27_trace.csv").open() as file:
        rows = list(csv.DictReader(file))
    numbers = {model: number for number, model in enumerate(dict.fromkeys([row["model"] for row in rows]))}
    return [
        Ask(ARENA_STRETCH * float(row["arrival_s"]), numbers[row["model"]], int(row["prompt_tokens"]), int(row["output_tokens"]))
        for row in rows
    ]


def _chutes_asks(folder: Path, rng: Random) -> Iterator[Ask]:
    """Give each model log-normal gaps with its recorded median and mean, and log-normal lengths around its own medians."""
    with (folder / "chutes/chutes_models.csv").open() as file:
        rows = list(csv.DictReader(file))
    quiet = [row for row in rows if float(row["per_hour"]) <= CHUTES_MOST_PER_HOUR and float(row["gap_median_s"]) > CHUTES_LEAST_GAP_S]
    for model, row in enumerate(rng.sample(quiet, CHUTES_MODELS)):
        median_s = float(row["gap_median_s"])
        # Even exponential gaps have a mean of their median over ln 2.
        deviation = math.sqrt(2 * math.log(max(1 / math.log(2), float(row["gap_mean_s"]) / median_s)))
        at_s = -CHUTES_S / 2
        while (at_s := at_s + median_s * rng.lognormvariate(0, deviation)) < CHUTES_S:
            if at_s > 0:
                prompt, answer = [
                    round(int(row[key]) * rng.lognormvariate(0, LENGTH_DEVIATION)) for key in ("prompt_median", "answer_median")
                ]
                yield Ask(at_s, model, prompt, answer)


def _bounded(ask: Ask, model: int, conversation: int) -> Ask:
    """Cap a request's lengths. As a conversation of its own, it has hashes but shares no prefix."""
    prompt_tokens = max(1, min(MAX_PROMPT_TOKENS, ask.prompt_tokens))
    return Ask(ask.at_s, model, prompt_tokens, max(1, min(MAX_ANSWER_TOKENS, ask.output_tokens)), conversation=conversation)


def score(traffic: Traffic, times: Mapping[int, tuple[float, float]], loads: int) -> Score:
    """Score a run. `times` has each answered request's TTFT and whole time, by its number."""
    verdicts = defaultdict[int, list[bool]](list)
    for number, ask in list(enumerate(traffic.asks))[traffic.warm_up :]:
        ttft_s, whole_s = times.get(number, (math.inf, math.inf))
        verdicts[ask.model].append(ttft_s <= traffic.good_ttft_s and whole_s <= traffic.good_ttft_s + GOOD_TOKEN_S * ask.output_tokens)
    good = fmean([each for of_model in verdicts.values() for each in of_model])
    worst_model = max(verdicts, key=lambda model: verdicts[model].count(False))
    return Score(100.0 * good, 100.0 * fmean(map(fmean, verdicts.values())), loads, worst_model)
