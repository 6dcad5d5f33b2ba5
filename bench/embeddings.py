"""Compare a pretrained model's throughput and outputs with one task per text, and with `batch=32`.

    .venv/bin/python -m pip install torch transformers
    make bench BENCH=embeddings

One worker process runs the model, on a GPU if PyTorch finds one. The two tasks alternate, and the rates are medians.
"""

import os
import random
import statistics
import time
from collections.abc import Callable, Iterator

from compare import DEADLINE_S, HERE, apply_topology, environment
from up import running

from fogactors import Service, use

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
WORDS = ("fog", "edge", "machine", "queue", "worker", "river", "sensor", "camera", "alarm", "retry", "night", "city")
TEXTS = 640
ROUNDS = 3

bench = Service("bench-embeddings")
type Encoder = Callable[[list[str]], list[list[float]]]


@bench.resource
def encoder() -> Iterator[Encoder]:
    import torch
    from transformers import AutoModel, AutoTokenizer

    device = "cuda" if torch.cuda.is_available() else "cpu"
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    model = AutoModel.from_pretrained(MODEL).eval().to(device)

    @torch.inference_mode()
    def encode(texts: list[str]) -> list[list[float]]:
        tokens = tokenizer(texts, padding=True, return_tensors="pt").to(device)
        mask = tokens["attention_mask"].unsqueeze(-1)
        return ((model(**tokens).last_hidden_state * mask).sum(1) / mask.sum(1)).tolist()

    yield encode


@bench.task(name="single", needs={"model": 1})
def single(text: str, encode: Encoder = use(encoder)) -> list[float]:
    return encode([text])[0]


@bench.task(name="batched", needs={"model": 1}, batch=32)
def batched(texts: list[str], encode: Encoder = use(encoder)) -> list[list[float]]:
    return encode(texts)


def main() -> None:
    rng = random.Random(1)
    texts = [" ".join(rng.choices(WORDS, k=rng.randint(4, 16))) for _ in range(TEXTS)]
    os.environ |= environment() | {"PYTHONPATH": str(HERE.resolve())}
    apply_topology()
    rates: dict[str, list[float]] = {"single": [], "batched": []}
    outputs: dict[str, list[float]] = {}
    worker = ("worker", "embeddings:bench", "--provides", "model=0", "--processes", "1")
    with running(*worker, until="is up"), bench.blocking:
        for task in (single, batched) * ROUNDS:
            started = time.perf_counter()
            vectors = bench.blocking.results(bench.blocking.submit_many(map(task.call, texts)), timeout=DEADLINE_S)
            rates[task.name].append(TEXTS / (time.perf_counter() - started))
            outputs[task.name] = [number for vector in vectors for number in vector]
    for name, rounds in rates.items():
        print(f"{name}: {statistics.median(rounds):.0f} texts per second")
    print(f"largest difference: {max(abs(one - other) for one, other in zip(*outputs.values(), strict=True)):.0e}")


if __name__ == "__main__":
    main()
