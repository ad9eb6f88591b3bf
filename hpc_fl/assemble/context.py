"""What a run is made of on one rank, apart from its rounds: everything that the configuration leaves open
is decided here, and nowhere later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from math import prod

import torch
from torch import nn

from hpc_fl import data
from hpc_fl.assemble.aggregation import make_local_buffers
from hpc_fl.assemble.devices import main_device, make_workers, why_unsharded
from hpc_fl.assemble.dp_sgd import with_calibrated_noise
from hpc_fl.assemble.exchange_context import ExchangeContext
from hpc_fl.assemble.executor import ExecutorContext, choose_executor, make_executor
from hpc_fl.assemble.fit import build_within_memory, materialized, require_whole_fit
from hpc_fl.assemble.footprint import RunBuffers
from hpc_fl.assemble.model import flatten_whole
from hpc_fl.assemble.online import Online
from hpc_fl.assemble.parties import Parties, make_parties
from hpc_fl.assemble.parts import make_cohort, make_schedule, read_data, takes
from hpc_fl.assemble.privacy import make_secret_cohort
from hpc_fl.assemble.resume import NOTHING, ResumeInfo
from hpc_fl.assemble.scheduler import in_virtual_time
from hpc_fl.assemble.stages import (
    data_on,
    divide_ranks,
    is_distributed,
    make_stages,
    options_with_partial_norms,
    require_apart,
    unsharded_warning,
)
from hpc_fl.assemble.work import make_work, steps_of_each, with_speeds
from hpc_fl.collectives.cost import choose_codec
from hpc_fl.collectives.probe import measure_world
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.config.aggregators import Robust
from hpc_fl.config.compatibility import check_party_counts
from hpc_fl.config.strategies import DECENTRALISED
from hpc_fl.data.source import Int64Array
from hpc_fl.errors import ConfigError
from hpc_fl.flat import FlatModel
from hpc_fl.parallel import Split
from hpc_fl.parallel.split import host_memory_warning
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.resilience import require_writable
from hpc_fl.slots import running_statistics
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.telemetry.spans import Spans
from hpc_fl.telemetry.units import format_bytes
from hpc_fl.topology import Schedule
from hpc_fl.training import auto
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.executor import Executor, LocalBuffers, LocalWork
from hpc_fl.training.optimizer_state import moved_by, numbers_kept


@dataclass(frozen=True)
class RunContext:
    """The objects that all rounds of a run share on this rank.

    ``party``: the ranks that share a party's model with this one, None where there is no other.
    ``transport``: the ranks among which updates travel: ``world``, all of the run, or, where a party has
    several, those with the same ``stages`` of its model.

    ``config``: with the number of parties, the codec, the executor and the threads that were chosen, so
    that a run resumed with it computes the same bits. ``schedule``: who mixes with whom; None where all
    parties agree on one model. ``online``: brings the data that arrive. ``ledger`` counts bytes, ``counts``
    what transforms did. ``build_fallback``: why a split model was built whole in host memory, if it was.
    """

    config: Config
    world: Transport
    transport: Transport
    party: Transport | None
    parties: Parties
    model: FlatModel
    buffers: LocalBuffers
    cohort: Cohort
    work: LocalWork
    executor: Executor
    executor_choice: auto.Choice
    own_model: bool
    why_codec: str
    schedule: Schedule | None
    online: Online
    stages: Split | None
    spans: Spans
    executors: ExecutorContext
    drawn: Cohort
    ledger: Ledger = field(default_factory=Ledger)
    counts: Ledger = field(default_factory=Ledger)
    build_fallback: str | None = None

    @property
    def record(self) -> PrivacyRecord:
        """This rank's record of the noise mechanism's calls."""
        return self.executors.record

    def exchange_context(self) -> ExchangeContext:
        """Return the part of the run that exchanges and their transforms are built from."""
        return ExchangeContext(
            config=self.config,
            model=self.model,
            transport=self.transport,
            placement=self.parties.placement,
            expected=self.cohort.expected(),
            ledger=self.ledger,
            counts=self.counts,
            spans=self.spans,
            record=self.record,
            cohort=self.drawn,
            buffers=self.buffers,
        )

    def facts(self) -> dict[str, str]:
        """Short texts for people: what is trained on what, and how."""
        config, choice = self.config, self.executor_choice
        why_codec = "encodes nothing on one rank" if self._encodes_nothing else self.why_codec
        apart = config.data.local and self.parties.linked is None
        return {
            **({} if self.schedule is None else {"topology": _described(self.schedule)}),
            "data": str(self.parties),
            "partition": "each rank's own" if apart else config.partition.name,
            "model": type(self.model.module).__name__ if self.own_model else config.model.name,
            "strategy": config.strategy.name,
            "codec": config.exchange.codec.name + (f" ({why_codec})" if why_codec else ""),
            "executor": f"{choice.name} ({choice.reason})",
            "transport": self.transport.name,
            "device": ", ".join(map(str, self.model.devices)),
            "threads": str(torch.get_num_threads()),
        }

    @property
    def _encodes_nothing(self) -> bool:
        """Whether the codec has no work, as it encodes the sums that ranks exchange; a vote is one, too."""
        works = self.config.exchange.carrier in ("dense", "allgather", "gossip", "vote")
        return self.transport.size == 1 and not works

    def remarks(self) -> Iterator[str]:
        """What the user may not expect of this configuration on these ranks, a sentence each."""
        exchange, strategy, ranks = self.config.exchange, self.config.strategy.name, self.transport.size
        yield from self.parties.notes
        if not self.model.plain:
            dtypes = sorted({str(s.dtype).removeprefix("torch.") for s in self.model.segments})
            yield (
                f"the model's parameters are {' and '.join(dtypes)}: it computes in that, and is updated and "
                "exchanged as float32"
            )
        yield from self._remarks_on_split()
        if self.work.optimizer.rest is not None:
            hidden, whole = moved_by(self.work.optimizer, self.model)[0][1], self.model.trainable
            yield (
                f"{self.work.optimizer.name} moves {sum(self.model.hidden)} hidden matrices, "
                f"{hidden / whole:.0%} of the parameters, and {self.work.optimizer.rest.name} the rest"
            )
        if self.work.keep_optimizer:
            kept = [
                (numbers_kept(one), one.name, moved)
                for one, moved in moved_by(self.work.optimizer, self.model)
            ]
            each = " and ".join(f"{n} number{'s' * (n != 1)} a parameter for {name}" for n, name, _ in kept)
            hosted = len(self.parties.store.party_ids)
            size = 4 * hosted * sum(numbers * moved for numbers, _, moved in kept)
            yield f"training.keep_optimizer: {each}, {format_bytes(size)} for {hosted} parties of a rank"
        if self._encodes_nothing:
            yield (
                f"one rank: nothing travels, so {exchange.codec.name} encodes nothing; "
                "exchange.collective=allgather encodes each party's update"
            )
        there, rule = self.config.expected_updates, exchange.aggregator
        if isinstance(rule, Robust) and rule.is_mean(there):
            yield (
                f"warning: exchange.aggregator: {rule.name} leaves out none of {there} updates (bucket: "
                f"{rule.bucket}), and is the plain mean: one wrong party spoils it"
            )
        if (
            isinstance(rule, Robust)
            and not rule.compares_updates
            and strategy in ("scaffold", "feddyn", "admm")
        ):
            yield (
                f"warning: exchange.aggregator: {rule.name} bounds each round, but {strategy} accumulates a "
                "party's updates, so a persistent attacker gains influence. The median does not allow that."
            )
        if self.schedule is not None and strategy not in DECENTRALISED:
            yield f"{strategy} without a server is D-PSGD: every party counts alike, whatever its samples"
        if self.schedule is not None and exchange.method == "squeeze":
            yield (
                "exchange.gossip.method=squeeze brings models near to each other, but not together; choco "
                "does, over a topology that does not change"
            )
        if self.config.evaluate.parties and not self.parties.judged.whole:
            yield (
                f"samples of {self.config.parties} parties are read when these train, so accuracy is not "
                "measured on each party's own (evaluate.parties)"
            )
        if idle := sum(not ids for ids in self.parties.placement) - self.config.comm.servers:
            yield f"{idle} of {ranks} ranks host no party: they only take part in exchanges"

    def _remarks_on_split(self) -> Iterator[str]:
        if self.build_fallback is not None:
            yield f"warning: {host_memory_warning(self.build_fallback)}"
        if reason := why_unsharded(self.config, self.world.local_rank):
            yield f"warning: parallel.shards has no effect, because {reason}"
        if self.stages is not None and (warning := unsharded_warning(self.stages.plan)):
            yield warning
        for option in options_with_partial_norms(self.config):
            yield (
                f"warning: with parallel.party_ranks, {option} acts on each rank's layers separately, so the "
                "result can differ from the unsplit model's. Use parallel.stages for whole-model norms."
            )
        if self.config.parallel.total > 1 and running_statistics(self.model.module):
            yield (
                "BatchNorm normalises each micro-batch by itself: fewer of them (parallel.microbatches) come "
                "nearer to the model in one piece"
            )


def make_context(
    asked: Config,
    world: Transport,
    spans: Spans,
    *,
    model: Callable[[], nn.Module] | None = None,
    dataset: data.Dataset | Callable[..., object] | None = None,
    placement: tuple[Sequence[int], ...] | None = None,
    before: ResumeInfo = NOTHING,
) -> RunContext:
    """Makes the objects in the order in which they need each other. Every rank must call it.

    ``asked``: the configuration as its user wrote it, the same on every rank but for ``data`` under
    ``data.local``. ``model`` and ``dataset``: see :func:`hpc_fl.train`; ``placement``: where parties are to
    be, None by their samples; ``before``: what is known where the run has begun.

    Raises :class:`ConfigError` where what was found does not go with the rest of the configuration: a cohort
    larger than the number of parties, for one.
    """
    workers, device = make_workers(asked, world.local_rank), main_device(asked, world.local_rank)
    transport, party = divide_ranks(asked, world)
    if asked.data.online and isinstance(dataset, data.Dataset):
        raise ConfigError(
            "data.online: got a data set, which cannot be read anew; expected a function that makes one"
        )

    def read(round_: int) -> data.Dataset | data.LocalData:
        if callable(dataset):
            return data.function(dataset, {"round_": round_} if takes(dataset, "round_") else {})
        return dataset or read_data(asked, round_, legacy_split=before.legacy_split)

    parties = make_parties(asked, read(0), transport, device, placement, before)
    built = build_within_memory(
        asked,
        parties.dataset,
        device,
        model,
        deferred=is_distributed(asked, workers),
        sharded=workers is not None and workers.sharded,
        local_ranks=world.local_size,
    )
    config, why_codec = _decided(asked, parties, built.shared_shapes, world)
    footprint = RunBuffers(config, built, device, len(parties.store.party_ids), transport.size).footprint()
    if workers is None:
        require_whole_fit(built.module, footprint, device, world)
        built = materialized(built)
        flat, stages = flatten_whole(config, built, world), None
    else:
        flat, stages = make_stages(
            config, built, parties, workers, footprint, world=world, peers=transport, party=party
        )
        parties = data_on(parties, flat.device)
    require_writable(flat.state_dict())
    record = PrivacyRecord()
    for reason in parties.unbounded:
        record.no_bound(reason)
    secret = make_secret_cohort(config, world)
    drawn = secret or make_cohort(config, parties.sizes)
    cohort = in_virtual_time(config, drawn, parties.sizes, transport)
    buffers = make_local_buffers(config, flat)
    work = make_work(config, built.trial, parties, transport)
    if config.training.steps_by is not None and config.training.speeds is None:
        config = with_speeds(config, flat, parties, work, transport)
        work = replace(work, steps=replace(work.steps, each=steps_of_each(config.training)))
    require_apart(config, flat, work.loss, parties.dataset)
    config = with_calibrated_noise(config, work, parties.sizes, cohort, record, transport)
    choice = choose_executor(
        config,
        flat,
        parties.store,
        work,
        transport,
        sizes=parties.sizes,
        expected=cohort.expected(),
        split=stages is not None,
    )
    config, ledger = _with_executor(config, choice), Ledger()
    executors = ExecutorContext(
        config=config,
        store=parties.store,
        sizes=parties.sizes,
        stages=stages,
        transport=transport,
        ledger=ledger,
        record=record,
    )

    def after_reload(sizes: Int64Array) -> Cohort:
        executors.forecast(work)
        return secret or make_cohort(config, sizes)

    return RunContext(
        config=config,
        world=world,
        transport=transport,
        party=party,
        parties=parties,
        model=flat,
        buffers=buffers,
        cohort=cohort,
        work=work,
        executor=make_executor(executors, flat, work, buffers),
        executors=executors,
        drawn=drawn,
        executor_choice=choice,
        own_model=model is not None,
        why_codec=why_codec,
        schedule=make_schedule(config, transport, parties.placement),
        ledger=ledger,
        online=Online(config, read, parties, transport, flat.device, after_reload, record),
        stages=stages,
        spans=spans,
        build_fallback=built.fallback,
    )


def _decided(
    asked: Config, parties: Parties, shapes: tuple[tuple[int, ...], ...], transport: Transport
) -> tuple[Config, str]:
    """``asked`` with the number of parties that there are, and with a codec in place of ``auto``; and why
    it is this codec, which a measurement of less than a second says.
    """
    tree, why = asked.model_dump(mode="json") | {"parties": len(parties.sizes)}, ""
    if asked.exchange.codec.name == "auto":
        found = choose_codec(measure_world(transport), sum(map(prod, shapes)), shapes)
        tree["exchange"]["codec"] = {"name": found.codec, **found.options}
        why = found.why
    config = make_config(tree)
    if problem := next(check_party_counts(config), None):
        raise ConfigError(problem)
    return config, why


def _with_executor(config: Config, choice: auto.Choice) -> Config:
    training = config.training.model_copy(update={"executor": choice.name})
    comm = config.comm.model_copy(update={"threads": choice.threads or config.comm.threads})
    return config.model_copy(update={"training": training, "comm": comm})


def _described(schedule: Schedule) -> str:
    rounds = schedule.rounds_to_consensus()
    promise = "no promise of consensus" if rounds is None else f"1/1000 of the distance in {rounds} rounds"
    return f"{schedule.name} (spectral gap {schedule.spectral_gap():.3g}, {promise})"
