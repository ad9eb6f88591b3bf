"""A federation so simple that every party's update can be read off the global model, in every mode.

The model is one linear layer that starts at zero, and the loss is ``-target * output``, so a gradient does
not depend on the model and staleness cannot change it. Sample i has a 1 in feature i and in the feature
``SHARED``. A step on a batch of b samples with learning rate 1 therefore adds 1/b to the weight of each of
these samples, and 1 to the shared weight. The remaining features are zero, so only noise moves their weights.
"""

import tempfile
from collections.abc import Callable
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from torch import nn

from hpc_fl import from_arrays, make_config
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.config.compatibility.settings import restricted_settings
from hpc_fl.config.modes import Mode
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session, run_sessions

PARTIES = 5
SAMPLES = 4
SHARED = PARTIES * SAMPLES
UNUSED = slice(SHARED + 1, None)
FEATURES = 32
FEATURES_FOR_NOISE = 2048
UPDATE = 0.5
"""What the two full-batch steps of ``BASE`` add to the weight of each of a party's samples."""
UPDATE_NORM = 5**0.5

BASE = {
    "parties": PARTIES,
    "partition": "natural",
    "model": "logistic",
    "max_failed_rounds": None,
    "training": {"steps": 2, "batch_size": SAMPLES, "executor": "loop", "loss": "mode_probe:linear_loss"},
    "training.optimizer": {"name": "SGD", "lr": 1.0},
    "evaluate": {"every": 1000, "parties": False},
    "checkpoint": {"best": False, "every": None},
    "telemetry": {"progress": False, "tensorboard": False, "report": False},
    "comm.threads": 1,
    "device": "cpu",
}
SSP_MODES = (Mode.SSP, Mode.VIRTUAL_SSP)
ASYNCHRONOUS_MODES = (Mode.ASYNCHRONOUS, Mode.VIRTUAL_ASYNCHRONOUS)
DEADLINE_MODES = (Mode.DEADLINE, Mode.VIRTUAL_DEADLINE)
LATE_MODES = (Mode.LATE_NEXT, Mode.VIRTUAL_LATE_NEXT)


def linear_loss(outputs, targets):
    return -(outputs.float() * targets.reshape(len(outputs), -1)).sum(1)


def mode_settings(mode, arrivals=PARTIES - 1):
    """Return the settings that select ``mode``. A round that closes early takes ``arrivals`` updates."""
    settings = {"simulate.periods": [1.0, 1.1, 1.2, 1.3, 1.7]} if mode.virtual_time else {}
    if mode in DEADLINE_MODES or mode in LATE_MODES:
        settings |= {"cohort.first": arrivals, "cohort.late": "next" if mode in LATE_MODES else "drop"}
    if mode in ASYNCHRONOUS_MODES:
        fedbuff = {"name": "fedbuff", "buffer": arrivals, "staleness": "constant"}
        settings |= {"pace.name": "asynchronous", "strategy": fedbuff}
    if mode in SSP_MODES:
        settings |= {"pace": {"name": "ssp", "bound": 0}}
    others = {
        Mode.OVERLAP: {"exchange.overlap": True},
        Mode.STREAMING: {"strategy": {"name": "diloco", "fragments": 2, "lr": 1.0, "momentum": 0.0}},
        # These two modes put the global model together only to evaluate it, or for a checkpoint.
        Mode.GOSSIP: {"exchange.topology": "ring", "evaluate.every": 1},
        Mode.VERTICAL: {"partition": "vertical", "checkpoint.every": 1},
    }
    return settings | others.get(mode, {})


def nested(*layers):
    """Apply dictionaries of dotted keys in order, and return the nested configuration."""
    tree = {}
    for key, value in (item for layer in layers for item in layer.items()):
        *path, last = key.split(".")
        section = tree
        for part in path:
            if not isinstance(section.get(part), dict):
                section[part] = {"name": section[part]} if section.get(part) else {}
            section = section[part]
        section[last] = deepcopy(value)
    return tree


def block(party):
    """Return the features of a party's own samples."""
    return slice(party * SAMPLES, (party + 1) * SAMPLES)


def one_hot(parties=PARTIES, features=FEATURES):
    x = np.eye(parties * SAMPLES, features, dtype=np.float32)
    x[:, SHARED] = 1
    return x


def dataset(x, y, groups=None):
    groups = np.arange(len(x)) // SAMPLES if groups is None else groups
    y = np.asarray(y)
    return from_arrays("probe", x, y if y.dtype.kind == "i" else y.astype(np.float32), x, y, groups=groups)


def zero_linear(features=FEATURES, outputs=1):
    layer = nn.Linear(features, outputs, bias=False)
    nn.init.zeros_(layer.weight)
    return layer


class Gate(nn.Module):
    """A parameter with a zero gradient, so that the model has a first fragment and a first stage."""

    def __init__(self):
        super().__init__()
        self.idle = nn.Parameter(torch.zeros(4))

    def forward(self, x):
        return x + 0 * self.idle.sum()


@dataclass
class Step:
    """A training batch as the model saw it: its party, its inputs and the layer's first row of weights."""

    party: int
    inputs: torch.Tensor
    weights: torch.Tensor


@dataclass
class Update:
    """A party's update to the weights of its own samples, as it reached the global model."""

    round: int
    party: int
    staleness: int
    values: torch.Tensor


@dataclass
class Run:
    """What a run did, as rank 0 saw it. ``models`` holds the flat global model before each round and last."""

    mode: Mode
    session: Session = None
    result: object = None
    training: bool = False
    models: list = field(default_factory=list)
    steps: list = field(default_factory=list)
    records: list = field(default_factory=list)

    @property
    def moves(self):
        """The change of the linear layer's first row in each round, (rounds, features)."""
        layout = self.session.context.model.segments
        (segment,) = (segment for segment in layout if segment.name.endswith("weight"))
        return torch.stack([segment.of(model)[0] for model in self.models]).diff(dim=0)

    @property
    def weights(self):
        """The first row of the trained linear layer."""
        layer = next(module for module in self.result.model.modules() if isinstance(module, nn.Linear))
        return layer.weight[0].detach()

    def staleness(self, round_):
        record = self.records[round_]
        return dict(zip(record["cohort"], record.get("ages") or [0] * len(record["cohort"]), strict=True))

    def shares(self, round_):
        """Return the factor by which each counted party's update enters the global model."""
        if self.mode is Mode.VERTICAL:
            return {0: 1.0}  # All samples are in the block of party 0.
        counted = self.records[round_]["counted"]
        if self.mode in (*SSP_MODES, Mode.GOSSIP):
            return dict.fromkeys(counted, 1 / self.session.context.config.parties)
        ages = self.staleness(round_)
        weights = {party: (ages[party] + 1) ** -0.5 if self.mode in LATE_MODES else 1.0 for party in counted}
        return {party: weight / sum(weights.values()) for party, weight in weights.items()}

    @property
    def updates(self):
        moves = self.moves
        updates = []
        for round_ in range(len(self.records)):
            for party, share in self.shares(round_).items():
                values = moves[round_, block(party)] / share
                updates.append(Update(round_, party, self.staleness(round_)[party], values))
        assert updates, "no update counted"
        return updates

    def nth_updates(self, number):
        """Return the update with this index, from 0, of each party that has sent so many."""
        updates = self.updates
        by_party = [[update for update in updates if update.party == party] for party in range(PARTIES)]
        chosen = [party_updates[number] for party_updates in by_party if len(party_updates) > number]
        assert chosen, f"no party has sent {number + 1} updates"
        return chosen

    def mean_update(self, round_, own=UPDATE):
        """Return the aggregate of a round in which each party adds ``own`` for each of its samples."""
        mean = torch.zeros(FEATURES)
        for party, share in self.shares(round_).items():
            mean[block(party)] += share * own
            mean[SHARED] += share * own * SAMPLES
        return mean

    def steps_of(self, party):
        return [step for step in self.steps if step.party == party]


@dataclass
class Probe:
    """Runs federations in one mode, and notes the options that they set."""

    mode: Mode
    ranks: int
    folder: Path
    options: set = field(default_factory=set)

    @property
    def vertical(self):
        return self.mode is Mode.VERTICAL

    def config(self, settings, *, passes=1, arrivals=PARTIES - 1):
        """Return the configuration. In ``passes`` rounds, or that many per party under SSP, all can send."""
        parties = settings.get("parties", PARTIES)
        rounds_per_pass = parties if self.mode in SSP_MODES else 1
        defaults = mode_settings(self.mode, arrivals) | {"rounds": passes * rounds_per_pass}
        if self.mode.virtual_time:
            defaults["simulate.periods"] = defaults["simulate.periods"][:parties]
        config = make_config(nested(BASE, defaults, settings))
        assert config.mode is self.mode
        self.options |= {setting.option for setting in restricted_settings(config)}
        return config

    def run(self, settings, *, passes=1, arrivals=PARTIES - 1, ranks=None, resume=None, **task):
        """Train and return the :class:`Run`. ``resume`` is the folder of a run to continue.

        ``task`` may hold ``targets``, ``features``, ``outputs`` and ``spy`` for the usual data and model, or
        ``data`` and ``model`` to replace them. ``on_start`` is called with each rank's session, and
        ``hosts`` names the ranks' nodes.
        """
        config = self.config(settings, passes=passes, arrivals=arrivals)
        run = Run(self.mode)
        features = task.get("features", FEATURES)
        x = one_hot(1 if self.vertical else config.parties, features)
        data = task.get("data") or dataset(x, np.resize(task.get("targets", 1.0), len(x)))
        model = task.get("model") or self._model(
            config, run, features, task.get("outputs", 1), task.get("spy")
        )
        folder = resume or Path(tempfile.mkdtemp(dir=self.folder))

        def on_rank(transport):
            def make(placement, held):
                resumes = resume is not None or placement is not None
                arguments = {"model": model, "dataset": data, "held": held, "placement": placement}
                session = Session(config, transport, run_dir=folder, resume=resumes, **arguments)
                if "on_start" in task:
                    task["on_start"](session)
                run.training = True  # Until now, forward passes were only trials of the model.
                if transport.rank == 0:
                    _watch(session, run)
                return session

            return run_sessions(make)

        ranks = ranks or self.ranks
        hosts = task.get("hosts")
        run.result = on_rank(solo()) if ranks == 1 else run_ranks(ranks, on_rank, 120, hosts=hosts)[0]
        run.models.append(run.session.federation.params.clone())
        run.records = read_jsonl(folder / "metrics.jsonl")
        return run

    def _model(self, config, run, features, outputs, spy):
        def note(layer, inputs):
            if layer.training and torch.is_grad_enabled() and run.training:
                party = int(inputs[0][0].argmax()) // SAMPLES
                run.steps.append(Step(party, inputs[0].detach().clone(), layer.weight[0].detach().clone()))

        def make():
            layer = zero_linear(features, outputs)
            if spy:
                layer.register_forward_pre_hook(note)
            return layer if self.vertical or config.training.solver else nn.Sequential(Gate(), layer)

        return make


def _watch(session, run):
    """Record the global model before each round."""
    run.session = session
    federation = session.federation
    train_round = federation.train_round

    def record_and_train(**arguments):
        run.models.append(federation.params.clone())
        return train_round(**arguments)

    federation.train_round = record_and_train


@contextmanager
def calls_of(kind, method):
    """Collect the arguments of every call of a method, the instance first."""
    with mock.patch.object(kind, method, autospec=True, side_effect=getattr(kind, method)) as spy:
        calls = []
        yield calls
        calls.extend(call.args for call in spy.call_args_list)


@contextmanager
def cheap_run_folders():
    """Skip reading the memory limits, which takes much of a tiny run."""
    with mock.patch("hpc_fl.parallel.capacity._control_groups", return_value=[]):
        yield


def assert_close(actual, expected, tolerance=1e-5):
    expected = torch.as_tensor(expected, dtype=torch.float32).expand(actual.shape)
    torch.testing.assert_close(actual.float(), expected, rtol=0, atol=tolerance)


def assert_updates(updates, expected, tolerance=1e-5):
    for update in updates:
        assert_close(update.values, expected, tolerance)


@dataclass(frozen=True)
class Check:
    """A function that takes a :class:`Probe` and asserts the own effect of ``options``."""

    options: frozenset
    function: Callable
    name: str
    arguments: tuple = ()

    @property
    def modes(self):
        return [mode for mode in Mode if self.options <= mode.options]


CHECKS = []


def checks(*options):
    """Register a check, which runs in every mode that declares all of ``options``."""

    def register(function):
        CHECKS.append(Check(frozenset(options), function, function.__name__))
        return function

    return register


def checks_each(key, names):
    """Register one check for each option ``key=name``. The function also receives the name."""

    def register(function):
        CHECKS.extend(
            Check(frozenset({f"{key}={name}"}), function, f"{function.__name__}:{name}", (name,))
            for name in names.split()
        )
        return function

    return register
