"""``benchmarks.privacy_audit``: empirical lower bounds on epsilon, from canaries in whole training runs.

Each canary is a sample, or a party, whose clipped gradient is one unit vector. A coin decides whether it is
present. After one run, the audit guesses that the canaries with the largest weights in the final model were
present. The number of correct guesses gives a lower bound on epsilon, which must stay below the reported one.
The same run without its noise must exceed the reported epsilon, which shows that the audit can fail.

Steinke, Nasr, Jagielski: Privacy Auditing with One (1) Training Run, NeurIPS 2023.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks import BenchmarkOptions
from hpc_fl.bench.record import Record
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.config.modes import Mode
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.core.telemetry.track import track
from hpc_fl.data import from_arrays
from hpc_fl.engine.session import Session
from hpc_fl.errors import HpcFlError
from hpc_fl.privacy.mechanism import GaussianMechanism

CANARIES: Final = 1024
DELTA: Final = 1e-6
SIGNIFICANCE: Final = 0.05
_GUESSES: Final = CANARIES // 4
_TARGET: Final = 1e4
"""The canaries' regression target, which is so far away that every gradient is clipped."""

_BUFFERED: Final = {"strategy": {"name": "fedbuff", "buffer": 4}}
_SSP: Final = {"pace": {"name": "ssp", "bound": 0}, "rounds": 8}
_FIRST: Final = {"cohort": {"name": "all", "first": 3}}
_LATE: Final = {"cohort": {"name": "all", "first": 3, "late": "next"}}
_VIRTUAL: Final = {"simulate": {"periods": [1.0, 1.1, 1.2, 1.3]}}
MODES: Final[dict[Mode, dict[str, Any]]] = {
    Mode.SYNCHRONOUS: {},
    Mode.DEADLINE: _FIRST,
    Mode.LATE_NEXT: _LATE,
    Mode.OVERLAP: {"exchange": {"overlap": True}},
    Mode.ASYNCHRONOUS: _BUFFERED,
    Mode.SSP: _SSP,
    Mode.VIRTUAL_SYNCHRONOUS: _VIRTUAL,
    Mode.VIRTUAL_DEADLINE: _VIRTUAL | _FIRST,
    Mode.VIRTUAL_LATE_NEXT: _VIRTUAL | _LATE,
    Mode.VIRTUAL_ASYNCHRONOUS: _VIRTUAL | _BUFFERED,
    Mode.VIRTUAL_SSP: _VIRTUAL | _SSP,
    Mode.STREAMING: {"strategy": {"name": "diloco", "delay": 1}},
    Mode.GOSSIP: {"exchange": {"topology": "ring"}},
}
"""The settings of every mode that reports an epsilon."""


@dataclass(frozen=True)
class AuditCase:
    """A configuration to audit, and the number of ranks that run it."""

    tree: Mapping[str, Any]
    ranks: int = 2

    def config(self) -> Config:
        """Return the whole configuration."""
        quiet = {"progress": False, "tensorboard": False, "report": False}
        base = {"rounds": 2, "partition": "natural", "evaluate": {"parties": False}, "telemetry": quiet}
        return make_config({**base, **self.tree})


def _sample_level(sampling: str, optimizer: Mapping[str, Any] | None = None, **settings: Any) -> AuditCase:
    """Four parties share the canaries, and the noise is calibrated to an epsilon of 3."""
    training = {
        "steps": 2,
        "batch_size": CANARIES // (8 if sampling == "poisson" else 4),
        "optimizer": optimizer or {"lr": 0.1},
        "dp": {"sampling": sampling},
    }
    return AuditCase(
        {"parties": 4, "training": training, "privacy": {"epsilon": 3, "delta": DELTA}, **settings}
    )


def _party_level(
    where: str, *, clip: str = "clip", secure: str | None = None, multiplier: float = 2.4, **settings: Any
) -> AuditCase:
    """Every canary is a party."""
    transforms = [{"name": clip, "norm": 1.0}, {"name": "noise", "multiplier": multiplier, "where": where}]
    tree = {
        "parties": CANARIES,
        "training": {"steps": 1, "batch_size": 1, "executor": "loop"},
        "strategy": {"name": "fedavg", "weighting": "equal"},
        # ``secure`` names the method of secure aggregation. Encryption, unlike masks, needs a server rank.
        "exchange": {"transforms": transforms, "secure": secure and {"by": secure}},
        "comm": {"servers": int(secure not in (None, "masks"))},
        "privacy": {"delta": DELTA},
    }
    return AuditCase(tree | settings, ranks=2 if secure is None else 4)


_DEADLINE: Final = {"name": "all", "within": 600}
CASES: Final[dict[str, AuditCase]] = {
    **{
        f"dp_sgd/{sampling}/{mode}": _sample_level(sampling, **settings)
        for mode, settings in MODES.items()
        for sampling in ("shuffle", "poisson")
    },
    **{f"dp_sgd/{name}": _sample_level("shuffle", strategy=name) for name in ("fedsgd", "fednova")},
    "dp_sgd/scaffold": _sample_level("shuffle", strategy={"name": "scaffold", "option": 2}),
    "dp_sgd/lbfgs": _sample_level("shuffle", {"name": "LBFGS", "lr": 0.1, "max_iter": 2, "history_size": 1}),
    "dp_sgd/push": _sample_level("shuffle", pace={"name": "asynchronous", "push": 2}, **_BUFFERED),
    "party/local": _party_level("local"),
    "party/central": _party_level("central"),
    **{
        f"party/distributed/{by}": _party_level("distributed", secure=by)
        for by in ("masks", "paillier", "ckks")
    },
    "party/adaptive_clip": _party_level("central", clip="adaptive_clip"),
    "party/poisson_cohort": _party_level("central", multiplier=1.7, cohort={"name": "poisson", "rate": 0.5}),
    "party/uniform_cohort": _party_level(
        "central", multiplier=3.6, cohort={"name": "uniform", "size": CANARIES // 2}
    ),
    "party/deadline": _party_level("central", cohort=_DEADLINE),
    "party/virtual-synchronous": _party_level("central", simulate={}),
    "party/virtual-deadline": _party_level("central", simulate={}, cohort=_DEADLINE),
}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield two records for each case: the bound with the noise, and the bound without it."""
    opts = BenchmarkOptions("privacy_audit", options, case=",".join(CASES))
    for name in track({name: name for name in opts.names("case", CASES)}):
        case = CASES[name]
        records = []
        for noise in (True, False):
            bound, reported = audit(case, opts.number("seed", least=0), noise=noise)
            records.append(
                Record.of(
                    f"{name}: lower bound{'' if noise else ' without the noise'}",
                    bound,
                    "reported epsilon",
                    reported,
                    1.0,
                    # With the noise the bound must not exceed the reported epsilon, and without it, it must.
                    holds=(bound <= reported) == noise,
                    better="lower" if noise else "higher",
                    unit="epsilon",
                    n=CANARIES,
                    ranks=case.ranks,
                )
            )
        yield records


def audit(case: AuditCase, seed: int, *, noise: bool = True) -> tuple[float, float]:
    """Train once with canaries, and return the empirical lower bound and the reported epsilon.

    Args:
        case: The configuration to audit.
        seed: The seed of the coins that decide which canaries are present.
        noise: Whether the mechanism adds its noise. If not, it still clips and records its calls.

    Raises:
        HpcFlError: If the run reports no epsilon, or one for another neighbouring relation.
    """
    config = case.config()
    present = np.random.default_rng(seed).random(CANARIES) < 0.5
    sampling = None if config.training.dp is None else config.training.dp.sampling
    # With samples of a fixed size, neighbouring data sets differ by a replacement and not by a removal.
    replaced = sampling == "shuffle" or config.cohort.name == "uniform"

    # An absent canary is replaced by its opposite, or removed by giving it a zero gradient.
    x = np.diag(np.where(present, 1, -1 if replaced else 0)).astype(np.float32)
    y = np.full(CANARIES, _TARGET, np.float32)
    groups = np.arange(CANARIES) % config.parties
    dataset = from_arrays("canaries", x, y, np.zeros_like(x[:1]), y[:1], groups=groups)

    def train(transport: Transport) -> Tensor:
        session = Session(config, transport, model=_zero_model, dataset=dataset, run_dir=folder)
        session.run()
        session.close()
        return session.federation.params

    with tempfile.TemporaryDirectory() as folder, nullcontext() if noise else _without_noise():
        weights = run_ranks(case.ranks, train)[0].cpu()
        record = read_jsonl(Path(folder, "metrics.jsonl"))[-1]
    if record.get("epsilon_relation") != ("replace_one" if replaced else "add_or_remove"):
        raise HpcFlError(f"the audited run reports no epsilon for the audited relation: {record}")

    # Guess that the canaries with the largest weights were present.
    correct = int(present[weights.topk(_GUESSES).indices].sum())
    return lower_bound(correct, _GUESSES, CANARIES, DELTA), record["epsilon"]


def _zero_model() -> nn.Module:
    model = nn.Linear(CANARIES, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def _without_noise() -> AbstractContextManager[object]:
    return patch.object(
        GaussianMechanism, "noise", lambda _, size, *__, **___: torch.zeros(size, dtype=torch.int64)
    )


def lower_bound(correct: int, guesses: int, canaries: int, delta: float) -> float:
    """Return the largest epsilon that so many correct guesses refute at the level ``SIGNIFICANCE``.

    Under (epsilon, delta)-differential privacy, the number of correct guesses is dominated by a binomial
    variable with success probability e^epsilon / (1 + e^epsilon), up to a term in delta.
    """
    from scipy.stats import binom

    def p_value(epsilon: float) -> float:
        # With W the binomial variable and v = correct, tails[i] = P(W >= v - i). The p-value is P(W >= v) + 2
        # * canaries * delta * max over i >= 1 of P(v > W >= v - i) / i.
        shortfalls = np.arange(correct + 1)
        tails = binom.sf(correct - 1 - shortfalls, guesses, 1 / (1 + np.exp(-epsilon)))
        slope = np.max((tails[1:] - tails[0]) / shortfalls[1:], initial=0.0)
        return float(tails[0] + 2 * canaries * delta * slope)

    # Bisect for the epsilon at which the p-value reaches the significance level.
    low, high = 0.0, 20.0
    while high - low > 1e-3:
        middle = (low + high) / 2
        if p_value(middle) < SIGNIFICANCE:
            low = middle
        else:
            high = middle
    return low
