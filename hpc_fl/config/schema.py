"""The top-level sections of a run's configuration, without the checks across sections."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, ValidationInfo, field_validator, model_validator

from hpc_fl.config.accept import Entries
from hpc_fl.config.cohort import All, Cohort
from hpc_fl.config.data import Data, Digits, Dirichlet, Files, Partition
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
    """When and how the model is evaluated."""

    every: Count | None = None
    """Evaluate at this interval of rounds, and after the last round. Null evaluates every round."""
    parties: bool = True
    """Also score each party on its own test samples, or on its training samples if it has none
    (``party_scores_on`` says which), and score the parties' own models.
    """
    holdout: Annotated[float, Field(gt=0, lt=1)] | None = None
    """The share of each party's samples that it holds out as its own test set. Null holds out none.

    The global model's scores on these samples are ``validation_loss`` and ``validation_accuracy``.
    """
    metrics: dict[str, FunctionName] = Field(default_factory=dict)
    """Further evaluation metrics by name, each a ``module:function``."""
    monitor: Text | None = None
    """The score that decides the best round, ``stop.patience`` and ``stop.score``: ``accuracy``, ``loss``,
    ``auroc`` (for a table with two classes under ``data.prepare=auto``) or the name of a metric. With
    ``own_`` before it, the score is that of the parties' own models. ``validation_accuracy`` and
    ``validation_loss`` need ``evaluate.holdout``. Null means the accuracy, or the loss for a task without
    one. A personalised run without noise then monitors the own models.
    """
    mode: Literal["max", "min"] | None = None
    """Whether the monitored score is better when higher or lower.

    Null follows the metric's ``higher_is_better``.
    """
    samples: Count | Literal["all"] | None = None
    """The most samples on which each party's model is scored.

    Null scores all in a small run, and otherwise a fixed sample of half as many as the rounds train on. The
    last round then takes all, if that adds at most a tenth to the run. The test scores always use all.
    """
    estimate: bool | None = None
    """Whether gossip scores a compressed estimate of the mean model, except at checkpoints and at the end.

    Null does so under a codec, unless ``every``, ``monitor`` or ``stop`` is set.
    """
    codec_noise: bool = True
    """Whether a run under rotated 1-bit measures how far the codec's noise moves the loss."""
    function: Literal["python"] | FunctionName | None = None
    """Your function that computes the scores in place of the built-in evaluation.

    ``python`` is set when you pass it to ``train``.
    """
    batch_size: Count | None = None
    """The most samples in a batch that is scored. 1 suits test samples of unequal sizes.

    Null means the batch size of training, or more for samples in memory.
    """


class CheckpointSection(Section):
    """When checkpoints are written, and which are kept."""

    every: Count | None = 10
    """Write a checkpoint at this interval of rounds, and after the last round.

    Null writes one only after the last round, and by ``checkpoint.seconds``. The best round's model is no
    checkpoint, and follows ``checkpoint.best``.
    """
    keep: Count = 3
    """Number of most recent checkpoints to keep.

    A checkpoint of ``checkpoint.seconds`` does not count, and is kept only while it is one of the two newest.
    """
    best: bool = True
    """Also keep the model of the best evaluated round, by ``evaluate.monitor``."""
    seconds: NotNegative | Literal["auto"] | None = "auto"
    """Also write a checkpoint after a round once this many seconds have passed since the last one.

    ``auto`` is 300, or longer if checkpoints would take over 5% of the time. Null writes no timed
    checkpoints.
    """
    frozen: bool = True
    """Keep the frozen weights in the run folder: once for all checkpoints, and in the final model."""
    load_frozen: bool = False
    """On a resume, replace frozen weights that differ from the stored ones, with a warning.

    Otherwise such a resume is refused.
    """

    def most_at_once(self, rounds: int) -> int:
        """Return how many checkpoints a run may have on disk, including the one being written."""
        scheduled = 1 if self.every is None else ceil_div(rounds, self.every)
        timed = 0 if self.seconds is None else min(self.keep, 2)  # These last while among the two newest.
        # There are at most `keep` scheduled ones and the one being written. The best models count as one.
        return min(rounds, min(scheduled, self.keep + self.best + 1) + timed)


class Stop(Section):
    """Early stopping."""

    accuracy: Share | None = None
    """Stop when the test accuracy is at least this."""
    loss: float | None = None
    """Stop when the test loss is at most this.

    For a built-in model, a regression on a table of numbers then needs ``data.prepare``.
    """
    score: float | None = None
    """Stop when the score that ``evaluate.monitor`` names is at least this, or at most this if lower is
    better.
    """
    patience: Count | None = None
    """Stop after this many consecutive evaluations without improvement in ``evaluate.monitor``.

    Without that key, a new highest accuracy or a new lowest loss is an improvement. Only the loss counts if
    ``stop.loss`` is the only target.
    """


class StudentSection(Section):
    """A smaller model that is distilled from the trained one after the last round."""

    model: Model
    """The student, with the choices and keys of ``model``."""
    steps: Count = 1000
    """Distillation steps, with the local optimiser and batch size, at the learning rate of the first round.
    """
    temperature: Positive = 2.0
    """Softmax temperature for distillation."""


class Telemetry(Section):
    """The progress output, reports and trackers of a run."""

    progress: bool = True
    """Show progress on standard output of rank 0."""
    tensorboard: bool | None = None
    """Write ``tensorboard/``. Null does so if TensorBoard is installed."""
    report: bool | None = None
    """Write ``report.html`` and ``curves.png`` at the end. Null does so if matplotlib is installed."""
    mlflow: bool = False
    """Also log each round's metrics to MLflow."""
    wandb: bool = False
    """Also log each round's metrics to Weights & Biases."""
    audit: bool | None = None
    """Audit log: each rank records what it sends in ``sent/RANK.jsonl``, which ``hpc-fl sites`` shows.

    Null turns it on under ``data.local``.
    """


class Comm(Section):
    """Communication between ranks."""

    transport: Literal["auto", "mpi", "horovod", "torch"] = "auto"
    """The library that runs the collectives.

    ``torch`` is torch.distributed. ``auto`` is ``torch`` under torchrun and for a ProcessGroup, and otherwise
    ``mpi``. ``horovod`` uses a Horovod over the same MPI, which ``scripts/install_horovod.sh`` installs.
    """
    threads: Parts | None = None
    """torch and OpenMP threads of each rank.

    Null means ``OMP_NUM_THREADS`` if set, else the cores available to the rank divided by the ranks that
    share them, or one where ``executor: auto`` finds that one is enough.
    """
    timeout: Positive | None = None
    """Timeout in seconds for any one wait, after which the run fails.

    Null means the timeout of a given ``ProcessGroup``, else none. A rank that dies is noticed in any case.
    """
    servers: Annotated[int, Field(ge=0)] = 0
    """Parameter servers: this many ranks, the last ones and at most half, host no party and each sum one
    shard of all updates.
    """
    balance: bool = False
    """Load balancing: after a checkpoint, move parties to faster ranks if that shortens a round by a tenth.

    It needs a shared file system.
    """
    move_parties: bool | None = None
    """Whether each cohort is divided among the ranks.

    Null divides it where that is known to be safe. ``true`` also divides it in runs with your own code, which
    must then keep no state or data of a party in its process.
    """
    key: Path | None = None
    """Pre-shared-key authentication: a file of at least 16 bytes that every site has.

    Ranks without it are rejected. A site can name its own copy in ``HPC_FL_KEY``.
    """
    interface: str | None = None
    """The network interface, such as ``ib0``, on which the torch transport listens if there are several
    hosts. Null means ``GLOO_SOCKET_IFNAME``, else ``NCCL_SOCKET_IFNAME``, else the one that reaches the other
    hosts.
    """


_DEVICES = "auto, cpu, cuda or cuda:N"
Device = Annotated[str, Field(pattern=r"^(auto|cpu|cuda(:\d+)?)$", description=_DEVICES)]


class Parallel(Section):
    """Pipeline and tensor parallelism within a party."""

    stages: Parts | None = None
    """The number of stages, each a run of consecutive layers. Null means one for each device of the party."""
    party_ranks: Count = 1
    """Number of consecutive ranks that share one party's model."""
    devices: Annotated[tuple[Device, ...], Field(min_length=1)] | None = Field(None, description=_DEVICES)
    """The devices of each rank, which may repeat. ``auto`` and null assign the GPUs by local rank."""
    shards: Count = 1
    """Tensor parallelism: the number of devices that share each layer of a stage."""
    microbatches: Parts | None = None
    """Number of micro-batches into which the pipeline splits a batch.

    Null takes enough for 25% idle time, if BatchNorm allows, or on a resume the stored number.
    """
    schedule: Literal["fill_drain", "1f1b", "zero_bubble"] = "1f1b"
    """The pipeline schedule: the order of the micro-batches' forward and backward passes."""
    checkpointing: Literal["never", "except_last", "always"] = "never"
    """Activation checkpointing: the micro-batches whose activations are recomputed instead of stored."""
    balance: Literal["time", "parameters", "memory", "layers"] = "time"
    """The cost that is balanced over the stages.

    ``time`` is measured, and means ``memory`` without a trace.
    """
    cuts: tuple[str, ...] = ()
    """Manual split, instead of ``balance``: the first module of each stage after the first."""
    deferred_batchnorm: bool = True
    """Update BatchNorm's running statistics once per batch, as without a pipeline.

    False updates them once per micro-batch.
    """
    trace: bool | None = None
    """Whether the stages replay a trace as a pipeline, or take turns in the model's own forward pass.

    Null takes a trace only if another setting is a pipeline's own, or on a resume the stored choice.
    """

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
    """

    name: Annotated[Text, Field(pattern=r"^[\w.+-]+$", description="letters, digits and _.+-")] = "digits"
    """Name of the run; its folder is ``runs/NAME-DATE-TIME``."""
    seed: Annotated[int, Field(ge=0, lt=2**63)] = 0
    """Seed of the initial parameters, partition, cohorts, sample order, dropout and synthetic data.

    Privacy noise never depends on it.
    """
    rounds: Annotated[int, Field(ge=1, le=MOST_ROUNDS)] = 30
    """Total number of communication rounds, including those before a resume."""
    max_failed_rounds: Count | None = 3
    """End the run, with a checkpoint and exit code 1, after this many consecutive rounds in which no update
    counted, or once a party's update or loss was not finite in this many of its rounds in a row. Simulated
    attacks, differential privacy and ``accept: [non_finite_parties]`` exempt a run from the second rule. Null
    turns both rules off.
    """
    stop: Stop | None = None
    """Early stopping, which is checked at every evaluation.

    The run then ends normally, with a checkpoint, a report and exit code 0. The summary and ``reached`` in
    the last record give the reason. Resume with a higher target or more patience to continue.
    """
    parties: Population = 10
    """Number of parties (clients).

    It must fit the data. Under ``data.local``, and if the data name them, the parties are counted instead. So
    are several files or groups, unless this key or ``partition`` is set.
    """
    data: Data = Digits()
    """The data set."""
    partition: Partition = Dirichlet()
    """How the training samples are divided among the parties (IID or non-IID)."""
    model: Model = Cnn()
    """The model. A built-in one takes its input shape and its number of outputs from the data.

    A regression has one output.
    """
    training: Training = Training()
    """A party's local training in one round."""
    limit_lr: bool = False
    """Lower SGD's rate where a step on a party's rows could enlarge a linear model's squared error.

    It is on for a built-in regression on a table without ``training.optimizer.lr``. Under ``data.local``,
    each site limits its own rate, under SCAFFOLD to at most 0.01. With noise in ``exchange.transforms`` the
    limit is 0.01 whatever the data. Clipped gradients need none.
    """
    parallel: Parallel = Parallel()
    """Pipeline parallelism and tensor parallelism within a party."""
    cohort: Cohort = All()
    """Client selection: which parties take part in a round.

    Random cohorts are drawn from the seed and the round number, identically on every rank, except for
    ``poisson`` with noise. ``clustered``, ``norm``, ``lazy`` and ``ornstein_uhlenbeck`` do not work with
    SCAFFOLD, FedNova, FedDyn, ADMM or EASGD.
    """
    strategy: Strategy = FedAvg()
    """The federated algorithm."""
    exchange: ExchangeSection = ExchangeSection()
    """Compression, aggregation and communication of updates."""
    privacy: Budget = Budget()
    """The differential privacy budget, for runs with ``training.dp`` or with noise in
    ``exchange.transforms``.
    """
    accept: Entries = ()
    """The cases in which the run continues, although it refuses them by default.

    The list may change when you resume. Under ``data.local``, each site must list the run's entries itself,
    and its policy can forbid them. A run that release 0.10.0 or an earlier one began resumes without entries,
    unless absent sites leave fewer than three. Its ``config.yaml`` does not gain them, so a new run from that
    file needs them.
    """
    pace: Pace | None = None
    """Synchronisation mode.

    Null means asynchronous with ``fedasync`` and ``fedbuff``, and otherwise synchronous.
    """
    simulate: Simulate | None = None
    """Virtual time and simulated attacks. Null keeps the run in real time."""
    student: StudentSection | None = None
    """Knowledge distillation of the final model into a smaller one."""
    evaluate: Evaluate = Evaluate()
    """When and how the model is evaluated."""
    checkpoint: CheckpointSection = CheckpointSection()
    """When checkpoints are written, and which are kept."""
    telemetry: Telemetry = Telemetry()
    """Progress output, reports and experiment trackers."""
    comm: Comm = Comm()
    """Transport, threads, timeouts, parameter servers and authentication."""
    elastic: Elastic = Elastic()
    """Fault tolerance. Setting one of its keys in a run that is not elastic is an error."""
    device: Device = "auto"
    """``auto`` takes a GPU (local rank modulo the number of GPUs) where torch finds one, and otherwise the
    CPU.
    """
    deterministic: bool = True
    """On a GPU, cuDNN takes only algorithms that repeat exactly. ``false`` takes the fastest."""
    trace: bool = False
    """Write a timeline of every rank."""
    runs: Path = Path("runs")
    """The directory in which new run folders are created."""
    pythonpath: Annotated[Path, AfterValidator(Path.absolute)] | None = None
    """The folder in which your modules are looked up first. In a YAML file, it is relative to that file."""

    @field_validator("exchange")
    @classmethod
    def _unrotated_signs(cls, exchange: ExchangeSection, info: ValidationInfo) -> ExchangeSection:
        """Give 1-bit plain blocks under gossip, for rules that compare elements, and for pruned zeros."""
        training = info.data.get("training")  # None if it is invalid
        is_mean = exchange.topology is None and exchange.aggregator.name == "mean"
        if not is_mean or (training and training.prune):
            return exchange.unrotated()
        return exchange

    @model_validator(mode="after")
    def _limit_default_rate(self) -> Self:
        optimizer = self.training.optimizer
        has_default_rate = optimizer.name == "SGD" and "lr" not in optimizer.model_fields_set
        is_regression = isinstance(self.data, Files) and self.data.task == "regression"
        if "limit_lr" not in self.model_fields_set and self.model.name in ("logistic", "mlp"):
            # The key still counts as unset, so that a resumed run keeps its stored value.
            vars(self)["limit_lr"] = has_default_rate and is_regression
        return self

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
