"""Checks that the strategy fits the local optimiser, the party's model and the cohort selection."""

from __future__ import annotations

from collections.abc import Iterator

from hpc_fl.config.aggregators import Robust
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.schema import RunSchema


def check_local_optimizer(config: RunSchema) -> Iterator[str]:
    """Yield an error if the strategy's mathematics does not hold for the local optimiser."""
    strategy = config.strategy
    optimizer = config.training.optimizer
    options = config.strategy.options()
    if optimizer.options().get("line_search_fn") and strategy.spec.corrects:
        yield (
            f"training.optimizer.line_search_fn: given with strategy: {strategy.name}, which corrects the "
            "gradient but not the loss that a line search compares. Remove line_search_fn."
        )
    # SCAFFOLD's option 2 derives the control variate from the update, as if it were a sum of gradients.
    if options.get("option") == 2 and optimizer.name != "SGD":
        yield (
            f"strategy.option: got 2 with training.optimizer.name: {optimizer.name}, whose steps are not "
            "proportional to the gradient. Use option 1, or SGD."
        )
    cohort_size = getattr(config.cohort, "size", config.parties)
    # In EASGD, the global model moves by the share cohort_size * lr * rho towards the parties' mean.
    if strategy.spec.pulls_by_rho and options["rho"] > (largest_rho := 1 / (cohort_size * optimizer.lr)):
        yield (
            f"strategy.rho: got {options['rho']:g} with {cohort_size} parties and training.optimizer.lr: "
            f"{optimizer.lr:g}, so the global model would overshoot them. Use at most {largest_rho:.3g}."
        )
    if strategy.spec.family == "distillation" and optimizer.name == "LBFGS":
        yield (
            f"training.optimizer.name: got 'LBFGS' with strategy: {strategy.name}, which changes the batch "
            "in every step. Use SGD or Adam."
        )
    if strategy.spec.adds_local_momentum and optimizer.name != "SGD":
        yield (
            f"training.optimizer.name: got {optimizer.name!r} with strategy: {strategy.name}, which derives "
            "its momentum from plain gradient steps. Use SGD."
        )
    if (momentum := optimizer.options().get("momentum")) and strategy.spec.no_momentum:
        yield (
            f"training.optimizer.momentum: got {momentum} with strategy: {strategy.name}, "
            f"{strategy.spec.no_momentum}. Set it to 0."
        )


def check_party_models(config: RunSchema) -> Iterator[str]:
    """Yield an error if a setting conflicts with how the strategy treats each party's model."""
    strategy = config.strategy
    training = config.training
    if training.personal and (strategy.spec.whole_models or strategy.spec.gradient_only):
        why = "needs each party's whole model" if strategy.spec.whole_models else "takes no local steps"
        yield (
            f"training.personal: got {list(training.personal)} with strategy: {strategy.name}, which {why}. "
            "Remove training.personal."
        )
    if training.keep_optimizer and strategy.spec.family == "personalised":
        yield (
            f"training.keep_optimizer: got true with strategy: {strategy.name}, in which each party trains "
            "two models. Remove training.keep_optimizer."
        )
    if strategy.spec.family != "ensemble":
        return
    if training.prune is not None:
        yield (
            f"training.prune: got {training.prune.name!r} with strategy: ensemble, which has no global model "
            "to prune. Remove training.prune."
        )
    if config.exchange != ExchangeSection():
        yield (
            f"exchange: got {config.exchange.model_dump(exclude_unset=True)} with strategy: ensemble, "
            "which sends no updates. Remove the exchange section."
        )


def check_majority_vote(config: RunSchema) -> Iterator[str]:
    """Yield an error if parties must know their contribution to the aggregate, which a vote hides."""
    if votes_over_tracked_updates(config):
        yield (
            f"exchange.collective: got 'vote' (of exchange.codec: signsgd) with strategy: "
            f"{config.strategy.name}. A majority vote is not a sum, so a party cannot know how much of its "
            "update the server applied. Set exchange.collective: allgather."
        )


def votes_over_tracked_updates(config: RunSchema) -> bool:
    """Return whether a majority vote aggregates updates that the parties' own state has to mirror."""
    spec = config.strategy.spec
    return spec.by_share and spec.keeps > 0 and config.exchange.carrier == "vote" and not config.comm.servers


def check_cohort_selection(config: RunSchema) -> Iterator[str]:
    """Yield an error if a cohort that reweights or predicts updates cannot do so in this run."""
    name = config.cohort.name
    exchange = config.exchange
    strategy = config.strategy
    lossy = exchange.codec.spec.lossy
    got = f"cohort.name: got {name!r} with"
    if name == "ornstein_uhlenbeck" and (lossy or exchange.transforms or exchange.aggregator.name != "mean"):
        yield (
            f"{got} a codec, transform or aggregator that changes what parties send, so the ranks could not "
            "predict the updates. Use the mean, no transforms, and codec identity, fp16 or bf16."
        )
    if name == "lazy" and ((lossy and not exchange.keeps) or exchange.transforms):
        yield (
            f"{got} transforms or a codec without error feedback, so a party would not know what the others "
            "received from it. Remove the transforms, and enable error feedback."
        )
    if name == "lazy" and isinstance(exchange.aggregator, Robust):
        yield (
            f"{got} exchange.aggregator: {exchange.aggregator.name}, which would see only differences from "
            "a few senders, and these add up without bound. Use the mean, or another cohort."
        )
    if name == "lazy" and exchange.carrier == "dense":
        yield (
            f"{got} a dense exchange, which sends the same bytes whether or not a party skips its update. "
            "Set exchange.collective: allgather."
        )
    if name in ("lazy", "ornstein_uhlenbeck") and config.data.online:
        yield (
            f"data.online: got {config.data.online} with cohort: {name}, which relies on updates from "
            "earlier data. Remove data.online, or use another cohort."
        )
    if strategy.spec.by_share and config.cohort.reweights:
        yield (
            f"{got} strategy: {strategy.name}, which needs each party's fixed share of the weight, but this "
            "cohort reweights the parties. Use cohort: uniform or weighted."
        )
