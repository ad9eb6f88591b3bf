"""One timed fine-tuning job of ``benchmarks.pretrained``, with one party and one thread on each rank.

    mpirun -n 2 python -m mpi4py job.py loop|dense|fourbit|no_feedback FOLDER ['{"rounds": 10}']

The JSON argument replaces fields of :class:`Job`, and rank 0 prints a :class:`Measurement`. This file uses
only the public API, so that it also measures an earlier release that is put on ``PYTHONPATH``. On
several machines, the loop needs their network interface in ``GLOO_SOCKET_IFNAME``.
"""

import json
import os
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from pydoc_data.topics import topics
from statistics import median
from typing import Any, Final, NamedTuple, cast

import psutil
import torch
from safetensors.torch import save_file
from torch import Tensor, distributed, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

LOOP: Final = "loop"
DENSE: Final = "dense"
FOURBIT: Final = "fourbit"
NO_FEEDBACK: Final = "no_feedback"
OVERRIDES: Final[Mapping[str, tuple[str, ...]]] = {
    DENSE: (),
    FOURBIT: ("exchange.codec=fourbit",),
    NO_FEEDBACK: ("exchange.codec=fourbit", "exchange.error_feedback=false"),
}
"""The settings of each run of ``train``."""
TINY: Final = "tiny"
"""The name of a small GPT-2 with random weights, whose tokens are bytes."""
_CHARACTERS: Final = 400_000
_LR: Final = 1e-4
_TRIAL_CALLS: Final = 3

Allreduce = Callable[[Tensor], object]
"""A function that sums a tensor over all ranks, in place."""


@dataclass(frozen=True)
class Job:
    """The work of a run. The defaults are the job for which the benchmark's targets are set.

    Attributes:
        model: A causal language model's name on the Hugging Face hub, its folder, or :data:`TINY`.
        text: A UTF-8 file, of which the start is used. If empty, the topics of Python's documentation.
        rounds: The number of rounds.
        steps: The local steps of a round.
        batch: The rows of a batch.
        length: The tokens of a row.
        test: The number of rows at the end of the text that are held out.
        seed: The seed of the batches and of dropout.
    """

    model: str = "distilbert/distilgpt2"
    text: str = ""
    rounds: int = 5
    steps: int = 8
    batch: int = 4
    length: int = 32
    test: int = 16
    seed: int = 0


class Measurement(NamedTuple):
    """The costs of a run. The times are rank 0's, in seconds, and add up to the whole job.

    Attributes:
        before: The time before the first round, which includes loading the model.
        rounds: The time of each round, which ends after its evaluation.
        after: The time from the last round's evaluation until all ranks have finished.
        peak_bytes: The most that the job has added to a rank's resident memory.
        folder_bytes: The size of the run folder.
        loss: The final loss on the held-out rows, in nats.
        parameters: The number of the model's parameters.
        allreduce: The name of the allreduce that the loop has chosen. Empty for ``train``.
        exchanges: The time of the loop's allreduce in each round. It is the least over the ranks, which
            leaves out the wait for a rank that still trains.
    """

    before: float
    rounds: list[float]
    after: float
    peak_bytes: int
    folder_bytes: int
    loss: float
    parameters: int
    allreduce: str = ""
    exchanges: Sequence[float] = ()


class _Trained(NamedTuple):
    """What a rank has measured while it trained.

    Attributes:
        loss: The final loss.
        boundaries: The clock's readings at the start of the first round and at the end of each.
        exchanges: The seconds that the rank spent in each of the loop's allreduces.
    """

    loss: float
    boundaries: list[float]
    exchanges: Sequence[float] = ()


def measure(run: str, folder: Path, job: Job) -> Measurement:
    """Run the job by the loop or by ``train``, which write to ``folder``. Every rank must call this."""
    world = import_module("mpi4py.MPI").COMM_WORLD
    torch.set_num_threads(1)
    logging = import_module("transformers").logging
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    rows = token_rows(job)
    shares = rows[: -job.test].tensor_split(world.size)
    test_rows = rows[-job.test :]
    # This also imports the model's code, before the clock starts.
    parameters = sum(parameter.numel() for parameter in model_without_weights(job).parameters())

    with ExitStack() as stack:
        chosen = ""
        if run == LOOP:
            allreduces = stack.enter_context(_allreduces(world, folder.parent))
            # A part of the buffer would not do: Open MPI's allreduce falls behind only on a large one.
            chosen = fastest_allreduce(world, allreduces, parameters)

        idle_bytes = psutil.Process().memory_info().rss
        world.Barrier()
        began = time.perf_counter()
        if run == LOOP:
            trained = _train_by_hand(job, shares[world.rank], test_rows, folder, allreduces[chosen])
        else:
            trained = _train_by_hpc_fl(job, shares, test_rows, folder, OVERRIDES[run])
        world.Barrier()
        ended = time.perf_counter()

    exchanges_by_round = zip(*world.allgather(trained.exchanges), strict=True)
    peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - idle_bytes
    return Measurement(
        before=trained.boundaries[0] - began,
        rounds=[end - start for start, end in pairwise(trained.boundaries)],
        after=ended - trained.boundaries[-1],
        peak_bytes=max(world.allgather(peak_bytes)),
        folder_bytes=folder_bytes(folder),
        loss=trained.loss,
        parameters=parameters,
        allreduce=chosen,
        exchanges=[min(seconds_by_rank) for seconds_by_rank in exchanges_by_round],
    )


@contextmanager
def _allreduces(world: Any, shared_folder: Path) -> Iterator[dict[str, Allreduce]]:
    """Open a gloo group, whose ranks meet in ``shared_folder``, and yield MPI's allreduce and gloo's."""
    in_place = import_module("mpi4py.MPI").IN_PLACE
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")  # The virtual cluster sets its own interface.
    shared_folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=shared_folder) as scratch:
        store = Path(world.bcast(scratch), "store").absolute()
        distributed.init_process_group(
            "gloo", init_method=f"file://{store}", rank=world.rank, world_size=world.size
        )
        yield {"MPI": lambda x: world.Allreduce(in_place, x.numpy()), "gloo": distributed.all_reduce}
        distributed.destroy_process_group()
        world.Barrier()  # Rank 0 removes the store only when all ranks have closed it.


def fastest_allreduce(world: Any, allreduces: Mapping[str, Allreduce], elements: int) -> str:
    """Time the allreduces in turns, and return the name of the fastest. All ranks get the same name."""
    buffer = torch.zeros(elements)
    seconds: dict[str, list[float]] = {}
    for name, allreduce in allreduces.items():
        allreduce(buffer)  # The first call also connects the ranks and allocates buffers.
        seconds[name] = []
    for _ in range(_TRIAL_CALLS):
        for name, allreduce in allreduces.items():
            world.Barrier()
            start = time.perf_counter()
            allreduce(buffer)
            seconds[name].append(max(world.allgather(time.perf_counter() - start)))
    return min(seconds, key=lambda name: median(seconds[name]))


def _train_by_hand(
    job: Job, train_rows: Tensor, test_rows: Tensor, folder: Path, allreduce: Allreduce
) -> _Trained:
    """Run FedAvg with fused AdamW and one in-place allreduce a round, and save the last model."""
    world = import_module("mpi4py.MPI").COMM_WORLD
    model = _load_model(job)
    flat = parameters_to_vector(model.parameters()).detach()
    vector_to_parameters(flat, model.parameters())  # The parameters become views of the vector.
    torch.manual_seed(job.seed * world.size + world.rank)

    @torch.no_grad()
    def test_loss() -> float:
        model.eval()
        batches = torch.split(test_rows[world.rank :: world.size], job.batch)
        loss_sum = sum(float(model(input_ids=ids, labels=ids).loss) * len(ids) for ids in batches)
        return float(world.allreduce(loss_sum)) / len(test_rows)

    loss = test_loss()  # train scores the initial model too.
    boundaries = [time.perf_counter()]
    exchanges = []
    for _ in range(job.rounds):
        model.train()
        optimizer = torch.optim.AdamW(model.parameters(), lr=_LR, fused=True)
        for _ in range(job.steps):
            ids = train_rows[torch.randint(len(train_rows), (job.batch,))]
            model(input_ids=ids, labels=ids).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        del optimizer  # Free the moments before the exchange.
        start = time.perf_counter()
        allreduce(flat)
        exchanges.append(time.perf_counter() - start)
        flat /= world.size
        loss = test_loss()
        boundaries.append(time.perf_counter())

    if world.rank == 0:
        folder.mkdir(parents=True, exist_ok=True)
        weights = {name: parameter.detach() for name, parameter in model.named_parameters()}
        save_file(weights, folder / "model.safetensors")
    return _Trained(loss, boundaries, exchanges)


def _train_by_hpc_fl(
    job: Job, shares: tuple[Tensor, ...], test_rows: Tensor, folder: Path, overrides: tuple[str, ...]
) -> _Trained:
    """Run ``train`` with its defaults, and with a party for each of ``shares``."""
    # Importing the engine counts for train, and costs the loop nothing.
    from hpc_fl.config import make_config
    from hpc_fl.data import from_torch
    from hpc_fl.engine.callbacks.base import Callback
    from hpc_fl.engine.session import train

    boundaries: list[float] = []

    class Stopwatch(Callback):
        def before_round(self, round_: int) -> None:
            if round_ == 0:
                boundaries.append(time.perf_counter())

        def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
            boundaries.append(time.perf_counter())

    def samples(rows: Tensor) -> list[dict[str, Tensor]]:
        return [{"input_ids": row, "labels": row} for row in rows]

    parties = {f"party{index}": samples(rows) for index, rows in enumerate(shares)}
    settings = {
        "name": "pretrained",
        "seed": job.seed,
        "rounds": job.rounds,
        "device": "cpu",
        "comm": {"threads": 1},
        "training": {"steps": job.steps, "batch_size": job.batch, "optimizer": {"name": "AdamW", "lr": _LR}},
    }
    result = train(
        make_config(settings, overrides),
        model=partial(_load_model, job),
        dataset=from_torch(parties, samples(test_rows)),
        run_dir=folder,
        callbacks=[Stopwatch()],
    )
    assert result.loss is not None
    return _Trained(result.loss, boundaries)


def _load_model(job: Job) -> nn.Module:
    models = import_module("transformers").AutoModelForCausalLM
    if job.model == TINY:
        torch.default_generator.manual_seed(job.seed)  # All ranks and runs start from the same weights.
        model = models.from_config(_model_config(job))
    else:
        model = models.from_pretrained(job.model, config=_model_config(job), dtype=torch.float32)
    return cast(nn.Module, model)


def model_without_weights(job: Job) -> Any:
    """Return the job's model on the meta device."""
    with torch.device("meta"):
        return import_module("transformers").AutoModelForCausalLM.from_config(_model_config(job))


def _model_config(job: Job) -> Any:
    transformers = import_module("transformers")
    if job.model != TINY:
        return transformers.AutoConfig.from_pretrained(job.model, use_cache=False)
    sizes = {"vocab_size": 256, "n_positions": job.length, "n_embd": 64, "n_layer": 2, "n_head": 2}
    return transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, use_cache=False)


def token_rows(job: Job) -> Tensor:
    """Return the tokens of the job's text, cut into rows (rows, length)."""
    if job.text:
        with Path(job.text).open(encoding="utf-8") as file:
            text = file.read(_CHARACTERS)
    else:
        # Some topics repeat others, which would put held-out paragraphs into the training data.
        paragraphs = (" ".join(part.split()) for topic in topics.values() for part in topic.split("\n\n"))
        text = "\n".join(dict.fromkeys(paragraphs))[:_CHARACTERS]

    if job.model == TINY:
        tokens = list(text.encode())
    else:
        tokenizer = import_module("transformers").AutoTokenizer.from_pretrained(job.model)
        tokens = tokenizer(text, verbose=False).input_ids
    whole_rows = len(tokens) // job.length
    return torch.tensor(tokens[: whole_rows * job.length]).view(whole_rows, job.length)


def folder_bytes(folder: Path) -> int:
    """Return the size of the files under ``folder``. A file with several names counts once."""
    statuses = (path.stat() for path in folder.rglob("*") if path.is_file())
    return sum({status.st_ino: status.st_size for status in statuses}.values())


def main(run: str, folder: str, fields: str = "{}") -> None:
    """Measure one run, and print the result on rank 0."""
    measurement = measure(run, Path(folder), Job(**json.loads(fields)))
    if import_module("mpi4py.MPI").COMM_WORLD.rank == 0:
        print(f"answer: {json.dumps(measurement._asdict())}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
