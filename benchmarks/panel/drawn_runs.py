"""Trains a draw through :func:`hpc_fl.train`, with ranks as threads, and scores its last rounds.

A draw is a training setup that is chosen at random from a seed.
"""

import logging
import tempfile
from collections.abc import Mapping
from functools import partial
from math import inf
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple

from benchmarks.compression.tasks import CODECS, DENSE, QUIET, TIME_LIMIT, logged
from benchmarks.panel.draws import Draw, Samples
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.core.telemetry.jsonl import read_jsonl
from hpc_fl.engine.session import train
from hpc_fl.errors import HpcFlError
from hpc_fl.strategies.delay import TRAIN

NO_FEEDBACK: Final = "fourbit-no-feedback"
"""The name of ``fourbit`` with ``exchange.error_feedback=false``, which only the draws run."""
_RING_PARTIES: Final = 8
"""A ring of 2 or 3 parties would be a complete graph."""
_RING_CODECS: Final = ("fourbit", "onebit")


class Method(NamedTuple):
    """How the parties of a draw exchange their updates."""

    codec: str
    on_ring: bool = False

    @property
    def title(self) -> str:
        """The method's name in the output and in a recorded file."""
        return f"{self.codec} on a ring" if self.on_ring else self.codec

    @property
    def dense(self) -> "Method":
        """The uncompressed method with which this one is compared."""
        return self._replace(codec=DENSE)


class Outcome(NamedTuple):
    """The result of one drawn run.

    Attributes:
        loss: The mean test loss of the last third of the rounds. A final value would hide swings.
        accuracy: The mean accuracy of those rounds in per cent, or 0 for a regression.
        initial_loss: The test loss of the untrained model.
        lowest_loss: A loss that no model can beat on this task, or 0 if that is unknown.
        warned: Whether the run warned about its accuracy, or ended with an error.
    """

    loss: float
    accuracy: float
    initial_loss: float
    lowest_loss: float
    warned: bool


Outcomes = dict[Draw, dict[Method, Outcome]]


def methods_of(draw: Draw, codecs: tuple[str, ...]) -> list[Method]:
    """Return the methods under which a draw is trained."""
    methods = [Method(codec) for codec in (DENSE, *codecs)]
    ring_codecs = [codec for codec in codecs if codec in _RING_CODECS]
    if ring_codecs and draw.strategy == "fedavg":  # The other strategies need a global model.
        methods += [Method(codec, on_ring=True) for codec in (DENSE, *ring_codecs)]
    return methods


def train_draw(draw: Draw, method: Method, fashion: Path) -> Outcome:
    """Train a draw with one method, given the folder of Fashion-MNIST."""
    samples = draw.samples(fashion)
    config = _config(draw, method, samples)
    dataset = samples.dataset()
    model = partial(draw.model, samples)
    # A dense run does not depend on the ranks beyond rounding, and gossip encodes on a single rank too.
    ranks = 1 if method.codec == DENSE or method.on_ring else draw.ranks

    with tempfile.TemporaryDirectory() as folder, logged("hpc_fl") as log_records:
        run_dir = Path(folder, "run")

        def rank(transport: Transport) -> None:
            train(config, model=model, dataset=dataset, run_dir=run_dir, transport=transport)

        try:
            run_ranks(ranks, rank, TIME_LIMIT)
        except HpcFlError:
            if not (run_dir / "metrics.jsonl").exists():  # The run has not diverged, but never began.
                raise
            return Outcome(inf, accuracy=0.0, initial_loss=inf, lowest_loss=samples.lowest_loss, warned=True)
        rounds = read_jsonl(run_dir / "metrics.jsonl")

    last_third = rounds[-(draw.rounds // 3) :]
    warnings = [record.getMessage() for record in log_records if record.levelno >= logging.WARNING]
    if not method.on_ring:  # An allreduce also warns about bytes. A warning about accuracy advises 4 bits.
        warnings = [text for text in warnings if TRAIN.four_bits in text]
    return Outcome(
        # A record holds None in place of a loss that is not finite.
        loss=fmean(inf if record["loss"] is None else record["loss"] for record in last_third),
        accuracy=100 * fmean(record.get("accuracy") or 0.0 for record in last_third),
        initial_loss=rounds[0]["initial_scores"]["loss"],
        lowest_loss=samples.lowest_loss,
        warned=bool(warnings),
    )


def _config(draw: Draw, method: Method, samples: Samples) -> Config:
    exchange: dict[str, Any] = {"codec": CODECS.get(method.codec, DENSE)}
    if method.codec == NO_FEEDBACK:
        exchange = {"codec": CODECS["fourbit"], "error_feedback": False}
    settings: Mapping[str, Any] = {"exchange": exchange, "evaluate": {"parties": False}}
    if method.on_ring:
        exchange["topology"] = "ring"
        draw = draw._replace(ranks=_RING_PARTIES)
    return make_config({**draw.settings(samples), **settings, **QUIET})
