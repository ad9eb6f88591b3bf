"""The top-level sections of a run's configuration, without the checks across sections."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, ValidationInfo, field_validator

from hpc_fl.config.accept import Entries
from hpc_fl.config.cohort import All, Cohort
from hpc_fl.config.data import Data, Digits, Dirichlet, Partition
from hpc_fl.config.elastic import Elastic
from hpc_fl.config.exchange import ExchangeSection
from hpc_fl.config.modes import Mode
from hpc_fl.config.privacy import Budget
from hpc_fl.config.section import FunctionName, Section
from hpc_fl.config.strategies import FedAvg, Strategy
from hpc_fl.config.timing import Attack, Pace, Simulate
from hpc_fl.config.training import Cnn, Model, Training
from hpc_fl.config.yaml_loader import Text
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.limits import (
    MOST_ROUNDS,
    Count,
    NotNegative,
    Parts,
    Population,
    Positive,
    Share,
)


class Evaluate(Section):
    """When and how the model is evaluated.

    Attributes:
        every: Evaluate after this many rounds, and after the last round. None evaluates every round.
        parties: Also report the spread of accuracy over the parties, and the scores of their own models.
        holdout: The share of its samples that each party holds out as its own test set.
        metrics: Further metrics by name, each a ``module:function``.
        monitor: The score that decides the best round and early stopping: ``accuracy``, ``loss``,
            ``auroc`` or a metric's name. With ``own_`` before it, the score is that of the parties' own
            models. None means the accuracy, or else the loss: in a personalised run without noise, of the
            own models.
        mode: Whether the monitored score is better when higher or lower. None asks the metric.
        samples: The most samples on which a party's model is scored, or ``all``. None scores all in a small
            run, and otherwise half as many as the rounds train on. The last round then takes all, if that
            adds at most a tenth to the run. The test scores always use all.
        estimate: Whether gossip scores a compressed estimate of the mean model, except at checkpoints and at
            the end. None does so under a codec, unless ``every``, ``monitor`` or ``stop`` is set.
        codec_noise: Whether a run under rotated 1-bit measures how far the codec's noise moves the loss.
        function: The user's function that computes the scores in place of the built-in evaluation.
        batch_size: The most samples in a batch that is scored. None takes ``training.batch_size``, or more
            for samples in memory.
    """

    every: Count | None = None
    parties: bool = True
    holdout: Annotated[float, Field(gt=0, lt=1)] | None = None
    metrics: dict[str, FunctionName] = Field(default_factory=dict)
    monitor: Text | None = None
    mode: Literal["max", "min"] | None = None
    samples: Count | Literal["all"] | None = None
    estimate: bool | None = None
    codec_noise: bool = True
    function: Literal["python"] | FunctionName | None = None
    batch_size: Count | None = None


class CheckpointSection(Section):
    """When checkpoints are written, and which are kept.

    Attributes:
        every: Write one after this many rounds, and at the end. None writes only the last and timed ones.
        keep: How many of the newest checkpoints are kept.
        best: Also keep the model of the best evaluated round; see ``evaluate.monitor``.
        seconds: Also write one after a round once this many seconds have passed since the last. ``auto`` is
            5 minutes, or longer if checkpoints would take over 5% of the time. None writes no timed ones.
        frozen: Whether the run folder holds the frozen weights: once for all checkpoints, and in the final
            model.
        load_frozen: Whether a resume replaces frozen weights that differ from the stored ones, with a
            warning. Otherwise such a resume is refused.
    """

    every: Count | None = 10
    keep: Count = 3
    best: bool = True
    seconds: NotNegative | Literal["auto"] | None = "auto"
    frozen: bool = True
    load_frozen: bool = False

    def most_at_once(self, rounds: int) -> int:
        """Return how many checkpoints a run may have on disk, including the one being written."""
        scheduled = 1 if self.every is None else ceil_div(rounds, self.every)
        timed = 0 if self.seconds is None else min(self.keep, 2)  # These last while among the two newest.
        # There are at most `keep` scheduled ones and the one being written. The best models count as one.
        return min(rounds, min(scheduled, self.keep + self.best + 1) + timed)


class Stop(Section):
    """Early stopping.

    Attributes:
        accuracy: Stop at an evaluation with at least this accuracy.
        loss: Stop at an evaluation with at most this loss.
        score: Stop at an evaluation whose ``evaluate.monitor`` is at least this good.
        patience: Stop after this many evaluations in a row without improvement.
    """

    accuracy: Share | None = None
    loss: float | None = None
    score: float | None = None
    patience: Count | None = None


class StudentSection(Section):
    """A smaller ``model`` that is distilled from the trained one in ``steps`` steps, after the last round."""

    model: Model
    steps: Count = 1000
    temperature: Positive = 2.0


class Telemetry(Section):
    """The progress output, reports and trackers of a run.

    Attributes:
        progress: Print a line for each round.
        tensorboard: Write TensorBoard events. None does so if TensorBoard is installed.
        report: Write a page of plots. None does so if matplotlib is installed.
        mlflow: Log to MLflow.
        wandb: Log to Weights & Biases.
        audit: Each rank logs what it sends. None does so under ``data.local``.
    """

    progress: bool = True
    tensorboard: bool | None = None
    report: bool | None = None
    mlflow: bool = False
    wandb: bool = False
    audit: bool | None = None


class Comm(Section):
    """Communication between ranks.

    Attributes:
        transport: The library that runs the collectives. ``auto`` is ``torch`` under torchrun and for a
            ProcessGroup, and otherwise ``mpi``. Horovod needs ``scripts/install_horovod.sh``.
        threads: Threads per rank. None uses the cores available to the rank.
        timeout: The longest wait in seconds. None waits for ever; a dead rank still ends the job.
        servers: How many ranks, the last ones, host no party and each sum one shard of all updates.
        balance: Move parties to faster ranks after a checkpoint.
        move_parties: Divide each round's cohort among the ranks. None does so where it is known to be safe.
            True also vouches that your own code keeps no state or data of a party in its process.
        key: A file with a pre-shared key that every rank must prove to have.
        interface: The network interface on which the torch transport listens if there are several hosts.
    """

    transport: Literal["auto", "mpi", "horovod", "torch"] = "auto"
    threads: Parts | None = None
    timeout: Positive | None = None
    servers: Annotated[int, Field(ge=0)] = 0
    balance: bool = False
    move_parties: bool | None = None
    key: Path | None = None
    interface: str | None = None


_DEVICES = "auto, cpu, cuda or cuda:N"
Device = Annotated[str, Field(pattern=r"^(auto|cpu|cuda(:\d+)?)$", description=_DEVICES)]


class Parallel(Section):
    """Pipeline and tensor parallelism within a party. :mod:`hpc_fl.parallel.options` explains the other keys.

    Attributes:
        stages: The number of pipeline stages. None makes one for each device of the party.
        party_ranks: How many consecutive ranks share one party's stages.
        devices: The devices of each rank. None uses ``device``.
        shards: How many consecutive devices share each layer of a stage.
        microbatches: The number of parts of a batch. None aims at 25% idle time, if BatchNorm allows.
        trace: Whether the stages replay a trace as a pipeline, or take turns in the model's own forward
            pass. None takes the trace only if another setting is a pipeline's own.
    """

    stages: Parts | None = None
    party_ranks: Count = 1
    devices: Annotated[tuple[Device, ...], Field(min_length=1)] | None = Field(None, description=_DEVICES)
    shards: Count = 1
    microbatches: Parts | None = None
    schedule: Literal["fill_drain", "1f1b", "zero_bubble"] = "1f1b"
    checkpointing: Literal["never", "except_last", "always"] = "never"
    balance: Literal["time", "parameters", "memory", "layers"] = "time"
    cuts: tuple[str, ...] = ()
    deferred_batchnorm: bool = True
    trace: bool | None = None

    @property
    def total(self) -> int:
        """The number of pipeline stages."""
        devices_per_rank = len(self.devices or "1")  # Without a list, a rank has one device.
        # A stage takes `shards` devices.
        stages_by_devices = self.party_ranks * max(1, devices_per_rank // self.shards)
        default_stages = len(self.cuts) + 1 if self.cuts else stages_by_devices
        return self.stages or default_stages

    @property
    def splits(self) -> bool:
        """Whether the model is divided into stages or shards."""
        return self.total > 1 or self.shards > 1

    @property
    def needs_trace(self) -> str | None:
        """The first setting that only a traced split implements, or None."""
        settings = {
            f"parallel.shards: {self.shards}": self.shards > 1,
            f"parallel.party_ranks: {self.party_ranks}": self.party_ranks > 1,
            f"parallel.microbatches: {self.microbatches}": (self.microbatches or 1) > 1,
            f"parallel.checkpointing: {self.checkpointing}": self.checkpointing != "never",
        }
        return next((setting for setting, is_set in settings.items() if is_set), None)

    @property
    def tunes_pipeline(self) -> str | None:
        """The first setting of a pipeline that a split without a trace can ignore, or None."""
        settings = {
            "parallel.microbatches: 1": self.microbatches == 1,
            f"parallel.schedule: {self.schedule}": self.schedule != "1f1b",
            "parallel.deferred_batchnorm: false": not self.deferred_batchnorm,
        }
        return next((setting for setting, is_set in settings.items() if is_set), None)


class RunSchema(Section):
    """The keys of a run with their defaults, and the values derived from them.

    :class:`hpc_fl.config.Config` adds the checks across sections.

    Attributes:
        parties: The number of parties (clients).
        accept: The cases in which the run continues, although it would refuse them by default.
        pythonpath: The folder in which the user's modules are looked up first.
    """

    name: Annotated[Text, Field(pattern=r"^[\w.+-]+$", description="letters, digits and _.+-")] = "digits"
    seed: Annotated[int, Field(ge=0, lt=2**63)] = 0
    rounds: Annotated[int, Field(ge=1, le=MOST_ROUNDS)] = 30
    max_failed_rounds: Count | None = 3
    stop: Stop | None = None
    parties: Population = 10
    data: Data = Digits()
    partition: Partition = Dirichlet()
    model: Model = Cnn()
    training: Training = Training()
    parallel: Parallel = Parallel()
    cohort: Cohort = All()
    strategy: Strategy = FedAvg()
    exchange: ExchangeSection = ExchangeSection()
    privacy: Budget = Budget()
    accept: Entries = ()
    pace: Pace | None = None
    simulate: Simulate | None = None
    student: StudentSection | None = None
    evaluate: Evaluate = Evaluate()
    checkpoint: CheckpointSection = CheckpointSection()
    telemetry: Telemetry = Telemetry()
    comm: Comm = Comm()
    elastic: Elastic = Elastic()
    device: Device = "auto"
    deterministic: bool = True
    trace: bool = False
    runs: Path = Path("runs")
    pythonpath: Annotated[Path, AfterValidator(Path.absolute)] | None = None

    @field_validator("exchange")
    @classmethod
    def _unrotated_signs(cls, exchange: ExchangeSection, info: ValidationInfo) -> ExchangeSection:
        """Give 1-bit plain blocks under gossip, for rules that compare elements, and for pruned zeros."""
        training = info.data.get("training")  # None if it is invalid
        is_mean = exchange.topology is None and exchange.aggregator.name == "mean"
        if not is_mean or (training and training.prune):
            return exchange.unrotated()
        return exchange

    @property
    def mode(self) -> Mode:
        """The mode in which the rounds are executed."""
        virtual = self.timing is not None
        pace = self.keeps_pace
        cohort = self.cohort
        # The first match wins. A setting that would select a later mode is then an unsupported option.
        selected = {
            Mode.VERTICAL: self.partition.name == "vertical",
            Mode.GOSSIP: self.exchange.topology is not None,
            Mode.STREAMING: self.streams,
            Mode.VIRTUAL_ASYNCHRONOUS if virtual else Mode.ASYNCHRONOUS: pace == "asynchronous",
            Mode.VIRTUAL_SSP if virtual else Mode.SSP: pace == "ssp",
            Mode.OVERLAP: self.exchange.overlap,
            Mode.VIRTUAL_LATE_NEXT if virtual else Mode.LATE_NEXT: cohort.late == "next",
            Mode.VIRTUAL_DEADLINE if virtual else Mode.DEADLINE: bool(cohort.first or cohort.within),
            Mode.VIRTUAL_SYNCHRONOUS if virtual else Mode.SYNCHRONOUS: True,
        }
        return next(mode for mode, matches in selected.items() if matches)

    @property
    def timing(self) -> Simulate | None:
        """The virtual-time settings, or None if the run is in real time."""
        only_attack = self.attack is not None and self.simulate == Simulate(attack=self.attack)
        return None if only_attack else self.simulate

    @property
    def attack(self) -> Attack | None:
        """The simulated attack, if any."""
        return None if self.simulate is None else self.simulate.attack

    @property
    def keeps_pace(self) -> str:
        """The name of the synchronisation mode: ``pace``, or else the strategy's default."""
        return self.strategy.spec.paces[0] if self.pace is None else str(self.pace.name)

    @property
    def calls_model(self) -> bool:
        """Whether the run calls the model itself. With both of the user's functions, only they do."""
        return self.training.local is None or self.evaluate.function is None

    @property
    def excludes_trace(self) -> str | None:
        """The first setting under which pipeline stages cannot replay a trace, or None."""
        settings = {
            "training.local": self.training.local is not None,
            "evaluate.function": self.evaluate.function is not None,
            f"training.accumulate: {self.training.accumulate}": self.training.accumulate > 1,
            "parallel.trace: false": self.parallel.trace is False,
        }
        return next((setting for setting, is_set in settings.items() if is_set), None)

    @property
    def keeps_optimizer(self) -> bool:
        """Whether each party's optimiser state persists across rounds."""
        return self.training.keep_optimizer or self.strategy.spec.keeps_optimizer

    @property
    def forbids_momentum(self) -> str:
        """The setting under which the local optimiser must have no momentum, or ""."""
        if self.training.executor == "hogwild":
            return "training.executor=hogwild"
        # Of the optimisers with a `momentum`, only these have none by default. Adam's beta1 is allowed.
        is_plain = self.training.optimizer.name in ("SGD", "RMSprop")
        return f"strategy={self.strategy.name}" if self.strategy.spec.no_momentum and is_plain else ""

    @property
    def sends_apart(self) -> dict[str, int]:
        """The rounds between two sends (``push``) and between two fetches (``pull``) of a party."""
        options = {} if self.pace is None else self.pace.options()
        return {key: options.get(key, 1) for key in ("push", "pull")}

    @property
    def streams(self) -> bool:
        """Whether the model is sent in fragments, or with a delay, while the parties train."""
        options = self.strategy.options()
        return bool(options.get("fragments", 1) > 1 or options.get("delay", 0))

    @property
    def in_real_time(self) -> bool:
        """Whether a background thread of each rank trains while the ranks exchange updates."""
        return self.mode.trains_in_background

    @property
    def estimates_mean(self) -> bool:
        """Whether several ranks score a compressed estimate of gossip's mean model between checkpoints."""
        exchange = self.exchange
        evaluate = self.evaluate
        asks_for_exact = any(value is not None for value in (self.stop, evaluate.monitor, evaluate.every))
        # A robust mean is not a sum, and sites send only the messages that they have reviewed. An elastic run
        # learns that it has to stop only after the round's record, which must then be exact.
        needs_exact = exchange.gossip.radius is not None or self.data.local or self.elastic.enabled
        by_default = exchange.compresses and not asks_for_exact
        wanted = by_default if evaluate.estimate is None else evaluate.estimate
        return wanted and self.mode is Mode.GOSSIP and not needs_exact

    @property
    def dense_algorithm(self) -> str:
        """The dense allreduce algorithm. Under Horovod, ``auto`` means Horovod's own."""
        algorithm = self.exchange.dense.algorithm
        return "mpi" if algorithm == "auto" and self.comm.transport == "horovod" else algorithm

    @property
    def expected_updates(self) -> int:
        """The expected number of updates that one round aggregates."""
        if self.keeps_pace != "synchronous":  # FedBuff collects `buffer` updates, and the others take one.
            return int(self.strategy.options().get("buffer", 1))
        sampling_rate = getattr(self.cohort, "rate", 1.0)
        cohort_size: int = getattr(self.cohort, "size", int(sampling_rate * self.parties))
        return min(cohort_size, self.cohort.first or self.parties)

    @property
    def single_update(self) -> bool:
        """Whether no round aggregates more than one update, although there are several parties."""
        cohort = self.cohort
        if self.keeps_pace != "synchronous":
            return self.expected_updates == 1
        # Cohorts that are sampled by norm send `size` updates only on average.
        fixed_size = None if cohort.name == "norm" else getattr(cohort, "size", None)
        return self.parties > 1 and 1 in (cohort.first, fixed_size)
