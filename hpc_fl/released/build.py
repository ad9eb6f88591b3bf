"""The former ``hpc_fl.build`` package, implemented with :mod:`hpc_fl.engine.assemble`."""

from collections.abc import Callable
from typing import Any, Final, NoReturn

import torch
from torch import nn

from hpc_fl import data, models, strategies
from hpc_fl.collectives.cost import choose_codec
from hpc_fl.collectives.probe import measure_world
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.core.flat import FlatModel
from hpc_fl.engine import assemble
from hpc_fl.engine.assemble import parts
from hpc_fl.errors import ConfigError
from hpc_fl.gossip import Placement, topology
from hpc_fl.gossip.topology import Schedule
from hpc_fl.models.cnn import without_fast_layout
from hpc_fl.training.cohort import Cohort


def _named(home: Any, names: str) -> dict[str, Any]:
    return {name: getattr(home, name) for name in names.split()}


DATASETS: Final = _named(data, "digits breast_cancer mnist cifar10 synthetic npz")
PARTITIONS: Final = _named(data.partition, "shuffle sample dirichlet shards quantity natural features")
MODELS: Final = _named(models, "logistic mlp cnn resnet18 transformer")
TOPOLOGIES: Final = _named(
    topology,
    "ring directed_ring grid torus star complete hypercube exponential one_peer_exponential "
    "one_peer_hypercube random_matching random_regular erdos_renyi small_world expander",
)
STRATEGIES: Final = {
    name.lower(): getattr(strategies, name)
    for name in ("FedAvg", "FedAvgM", "FedSGD", "FedAdagrad", "FedAdam", "FedYogi")
}
_GOSSIP: Final = _named(strategies, "DPSGD SGP D2 GradientTracking QuasiGlobal ADPSGD").values()
GOSSIP: Final = {"fedavg": lambda **_: strategies.DPSGD(), **{kind.name: kind for kind in _GOSSIP}}


def make_cohort(config: Config, partition: data.Partition) -> Cohort:
    """Build the rule that draws each round's parties."""
    return parts.make_cohort(config, partition.sizes)


def make_model(
    config: Config,
    dataset: data.Dataset,
    transport: Transport,
    device: torch.device,
    user: Callable[[], nn.Module] | None,
) -> FlatModel:
    """Build the flat model with rank 0's initial values. Every rank must call this."""
    model, _ = assemble.make_model(config, dataset, transport, device, user)
    model.module = without_fast_layout(model.module)  # The caller's own code runs this module.
    return model


def make_schedule(
    config: Config, strategy: strategies.Decentralised, transport: Transport, placement: Placement
) -> Schedule | None:
    """Build the gossip mixing matrices of all rounds. Every rank must call this."""
    del strategy  # the configuration has it
    return parts.make_schedule(config, transport, placement)


def settle_codec(config: Config, model: FlatModel, transport: Transport) -> tuple[Config, str | None]:
    """Resolve ``codec: auto``, and return the configuration and the reason. Every rank must call this."""
    if config.exchange.codec.name != "auto":
        return config, None
    shapes = tuple(segment.shape for segment in model.segments)
    choice = choose_codec(measure_world(transport), model.trainable, shapes)
    tree = config.model_dump(mode="json")
    tree["exchange"]["codec"] = {"name": choice.codec, **choice.options}
    return make_config(tree), choice.why


def _of_the_round_loop(*_: object, **__: object) -> NoReturn:
    raise ConfigError(
        "hpc_fl.build: the parts of the round loop are no longer made one by one; "
        "hpc_fl.train(config, model=..., dataset=...) makes and runs them"
    )


Parties = Site = make_parties = make_work = make_executor = _of_the_round_loop
make_exchange = make_gossip = make_rounds = _of_the_round_loop
