"""The loss of every gossip strategy with 1-bit and top-k on every built-in graph, compared with no codec.

IID parties train a small MLP on synthetic classes. The strategies and the choice of mixers are those of
:func:`hpc_fl.train`, which does not run itself: with one batched step for all parties, a run takes a second.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import product
from statistics import fmean
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.bench.record import Record
from hpc_fl.comm.threads.transport import solo
from hpc_fl.compression import Identity, OneBit, TopK
from hpc_fl.compression.nearest_blocks import SIGN_BLOCK
from hpc_fl.compression.specs import GOSSIP_RATIO
from hpc_fl.config import make_config
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.features.gossip.choice import make_decentralised
from hpc_fl.engine.features.gossip.topology import make_schedule
from hpc_fl.errors import ConfigError
from hpc_fl.gossip import HierarchicalMixer, Mixer
from hpc_fl.gossip.rules import GossipRun
from hpc_fl.gossip.training import choose, warnings_of
from hpc_fl.strategies import MODEL, Decentralised, LocalWorkResult, Own
from hpc_fl.strategies.decentralised import allocate_mixed_buffers

# `train` refuses both codecs with sgp, adpsgd and random_matching.
STRATEGIES: Final = ("noloco", "quasi_global", "dpsgd", "gradient_tracking", "d2")
GRAPHS: Final = (
    "one_peer_exponential", "one_peer_hypercube", "base", "ring", "directed_ring", "star", "complete", "grid",
    "torus", "hypercube", "exponential", "random_regular", "erdos_renyi", "small_world", "expander",
    "hierarchical",
)  # fmt: skip
CODECS: Final = (OneBit(block=SIGN_BLOCK), TopK(ratio=GOSSIP_RATIO))
_TARGET: Final = 1.5
_TENSORS: Final = (32 * 20, 32, 4 * 32, 4)
"""The sizes of the weights and biases of an MLP with 20 inputs, 32 hidden units and 4 classes."""
_TRAIN = 4000
_TEST = 400
_BATCH = 32
_STEPS = 10
_RATE = 0.02
_GROUPS = 4


def records_of(
    seeds: Sequence[int],
    parties: int,
    rounds: int,
    strategies: Sequence[str] = STRATEGIES,
    graphs: Sequence[str] = GRAPHS,
) -> Iterator[list[Record]]:
    """Yield the own models' loss with each codec. A case that warns at its start has no target."""
    # The parties of each of four imagined ranks, which the hierarchical graph takes as its groups.
    groups = tuple(tuple(range(first, parties, _GROUPS)) for first in range(min(_GROUPS, parties)))
    for name, graph in product(strategies, graphs):
        topology = {"name": graph, "group": "rank"} if graph == "hierarchical" else graph
        try:
            config = make_config({"parties": parties, "strategy": name, "exchange": {"topology": topology}})
            strategy = make_decentralised(config)
            schedule = make_schedule(config, strategy, solo(), groups)
        except ConfigError:  # The graph does not suit the strategy or the number of parties.
            continue
        assert schedule is not None
        runs = [GossipRun(codec, sum(_TENSORS), schedule, strategy) for codec in (Identity(), *CODECS)]
        dense, *losses = (fmean(_own_loss(run, strategy, seed, rounds) for seed in seeds) for run in runs)
        for run, loss in zip(runs[1:], losses, strict=True):
            choice = choose(run)
            warns = any(warnings_of(run, choice, measures_mixing=True))
            title = f"{name}, {graph}, {run.codec.name}: {choice.rule}"
            if warns:
                title += ", warns"
            yield [Record.of(title, loss, "dense", dense, None if warns else _TARGET, unit="loss")]


@torch.inference_mode()
def _own_loss(run: GossipRun, strategy: Decentralised, seed: int, rounds: int) -> float:
    """Train all parties by gossip in this thread, and return the mean test loss of their own models.

    ``run`` holds the codec and the schedule of mixing matrices. In a round, each party takes local SGD steps,
    ``strategy`` turns their result into the buffers to send, and mixers average those over the graph.
    """
    rng = np.random.default_rng(seed)
    schedule = run.schedule
    choice = choose(run)  # the mixers that training would use for this codec, graph and strategy

    # A random network with one hidden layer labels the samples. The last _TEST of them are held out.
    features = rng.normal(size=(_TRAIN + _TEST, 20))
    labels = (np.tanh(features @ rng.normal(size=(20, 8)) / 3) @ rng.normal(size=(8, 4))).argmax(1)
    x = torch.tensor(features).float()
    y = torch.eye(4)[labels]  # one-hot

    parties = tuple(range(schedule.size))
    samples_per_party = _TRAIN // schedule.size
    # A strategy mixes the models, and may mix further buffers, such as tracked gradients. ``rows`` holds each
    # by name as (parties, n). All parties start from the same random model.
    rows = allocate_mixed_buffers(strategy, torch.tensor(rng.uniform(-0.2, 0.2, run.n)).float(), len(parties))
    # A party's state has views of its rows, and a dict, ``kept``, for tensors that it never sends.
    states = [Own({name: buffer[party] for name, buffer in rows.items()}, {}) for party in parties]
    for state in states:
        strategy.init(state)
    # Some strategies correct each local gradient through a hook.
    hook = strategy.hook({party: states[party].kept for party in parties})
    models = rows[MODEL]

    with ExitStack() as held:
        # Each buffer has a mixer of its own, because a compressing mixer keeps state between rounds.
        mixers: dict[str, Mixer] = {}
        for name in rows:
            make_mixer = choice.models if name == MODEL else choice.others
            # The transport, the byte counter and the placement: a single rank that hosts all parties.
            one_rank = (solo(), Ledger(), (parties,))
            mixer: Mixer
            if schedule.groups:
                mixer = HierarchicalMixer(*one_rank, groups=schedule.groups, inner=make_mixer)
            else:
                mixer = make_mixer(*one_rank)
            mixers[name] = held.enter_context(closing(mixer))
        mixers[MODEL].agree(models[0])  # Tell the mixer the initial model that all parties share.

        for round_ in range(rounds):
            # Train a copy of the models. Each party draws its batches from its own range of the samples, so
            # ``drawn`` is (steps, parties, batch).
            local = models.clone()
            first_samples = samples_per_party * np.c_[list(parties)]  # (parties, 1)
            drawn = rng.integers(samples_per_party, size=(_STEPS, len(parties), _BATCH)) + first_samples
            for inputs, targets in zip(x[drawn], y[drawn], strict=True):
                _, gradients = _loss_and_gradients(local, inputs, targets)
                if hook is not None:
                    hook.gradient(parties, local, gradients, models)
                local.sub_(gradients, alpha=_RATE)

            # Mix. The strategy gets each party's update, and the sum of the local steps' learning rates.
            for state, update in zip(states, local.sub_(models), strict=True):
                strategy.before_mixing(state, LocalWorkResult(update, _RATE * _STEPS))
            for name, mixer in mixers.items():
                mixer.mix(rows[name], schedule.matrix(round_), round_)
            for state in states:
                strategy.after_mixing(state, state.model, _RATE * _STEPS)

    test_loss, _ = _loss_and_gradients(models, x[_TRAIN:], y[_TRAIN:])
    return float(test_loss)


def _loss_and_gradients(models: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean cross-entropy of the MLPs ``models`` (P, n) for one-hot ``y``, and their gradients.

    ``x`` is (P, batch, 20), or (batch, 20) if all P models get the same samples.
    """
    first, first_bias, second, second_bias = models.split_with_sizes(_TENSORS, 1)
    first = first.reshape(-1, 32, 20).contiguous()
    second = second.reshape(-1, 4, 32).contiguous()
    # The activations are (P, units, batch).
    hidden = (first @ x.mT).add_(first_bias[..., None]).relu_()
    log_probabilities = (second @ hidden).add_(second_bias[..., None]).log_softmax(1)

    # The gradients by the logits, and by the hidden layer before its ReLU.
    outer = (log_probabilities.exp() - y.mT) / x.shape[-2]
    # ``hidden`` is not negative, so its sign is the derivative of the ReLU.
    inner = (second.mT @ outer).mul_(hidden.sign())
    gradients = (inner @ x).flatten(1), inner.sum(2), (outer @ hidden.mT).flatten(1), outer.sum(2)
    return -(log_probabilities * y.mT).sum(1).mean(), torch.cat(gradients, 1)
