"""Detection of the launcher that started this process.

Only the standard library is imported, unless a caller is about to connect and only MPI knows the job's size.
"""

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from hpc_fl.comm.inherited import ancestor_uses_mpi, claim, is_inherited, lineage
from hpc_fl.comm.launch.allocation import in_step_of_srun
from hpc_fl.comm.launch.liveness import REPORT_FILE, ROLL_FOLDER
from hpc_fl.comm.membership_protocol import TICKET_VARIABLE
from hpc_fl.comm.mpi.library import world_size
from hpc_fl.errors import ConfigError

TORCHRUN: Final = "torchrun"
TORCH_VARIABLES: Final = "a launcher that sets RANK and WORLD_SIZE"
TORCH_SCRIPT: Final = "a script that uses torch.distributed"
"""The launcher's name if the script has started its ranks and initialised torch.distributed itself."""
SRUN: Final = "srun"

_MPI_LAUNCHERS: Final = (
    ("mpirun", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("mpiexec", "PMI_RANK", "PMI_SIZE"),
    ("mpiexec", "MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),
)
_PMIX_RANK: Final = "PMIX_RANK"
_OPEN_MPI_START: Final = "OMPI_MCA_ess"
"""This is "singleton" for the children of a script that has started Open MPI 4 without a launcher."""
_JOB_VARIABLES: Final = ("PMIX_NAMESPACE", "SLURM_JOB_ID", "SLURM_STEP_ID")
"""What tells a rank of one MPI job from the same rank of another."""
_TORCH_RANK: Final = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID")
_CONNECTION_PREFIXES: Final = (
    "OMPI_COMM_WORLD_",
    "MV2_COMM_WORLD_",
    "PMI_",
    "PMIX_",
    REPORT_FILE,
    ROLL_FOLDER,
)
"""The variables with which MPI joins a job, and with which a rank reports to our launcher."""


class _Process:
    """The state that this process has from its ancestors and its launcher."""

    of_rank = False
    """Whether it is a subprocess of a rank."""
    forked_group: object = None
    """The default process group of the process from which it was forked."""
    device_rank: int | None = None
    """The number that selects its GPU, if the elastic run that it has joined has given it one."""
    pmix_size = 0
    """The size of its job under a launcher that sets only PMIx's variables, once MPI has been asked."""
    lacks_mpi = False
    """Whether MPI has been tried, and has not connected the tasks of srun."""


def _default_group() -> Any:
    distributed = sys.modules.get("torch.distributed")
    return getattr(getattr(distributed, "group", None), "WORLD", None)


os.register_at_fork(after_in_child=lambda: setattr(_Process, "forked_group", _default_group()))


@dataclass(frozen=True)
class Launch:
    """The launcher that started this process (`by`), the process's rank and the number of ranks."""

    by: str
    rank: int
    size: int

    @property
    def needs_torch(self) -> bool:
        """Whether the ranks can reach each other only through torch.distributed, and not through MPI."""
        return self.by in (TORCHRUN, TORCH_VARIABLES, TORCH_SCRIPT)


def launched() -> Launch | None:
    """Detect the launcher of this process. Return None if the process was started directly.

    Of nested launchers, such as torchrun inside srun, the innermost one counts. An MPI job stays one if its
    script initialises torch.distributed as well. A single process of torchrun or srun counts as started
    directly, because `srun --pty bash` is the usual interactive shell from which users start their own ranks.
    An sbatch script and an salloc shell do not count either. Nor does a subprocess of a rank that has already
    connected. The variables with which MPI would join the rank's job are removed from its environment.

    This never starts MPI, so a launcher with only PMIx's variables counts only after :func:`sized_launch`.
    Until then, None does not prove that the process is alone: ask :func:`started_by` for that.

    Raises:
        ConfigError: If RANK and WORLD_SIZE do not describe a rank of a job.
    """
    return _innermost_launch()[0]


def started_by() -> str | None:
    """Return the name of this process's launcher, even if its size is unknown. This never starts MPI."""
    launch, marker = _innermost_launch()
    if launch is not None:
        return launch.by
    return "mpiexec" if marker == _PMIX_RANK and not _Process.pmix_size else None


def _innermost_launch() -> tuple[Launch | None, str]:
    """Return the launch, and the variable that holds its MPI rank, or "" if it has none."""
    mpi, marker = _mpi_launch()
    if marker and _belongs_to_ancestor(marker):
        for name in [name for name in os.environ if name.startswith(_CONNECTION_PREFIXES)]:
            del os.environ[name]
        _Process.of_rank = True
        mpi = None
        marker = ""

    # A launch through torch takes precedence over MPI's only if it is the inner one of the two.
    for torch_launch in filter(None, (_from_torch_variables(), _from_default_group())):
        if mpi is not None and not _is_inside(torch_launch, mpi, marker):
            continue
        if torch_launch.size > 1:
            return torch_launch, ""
        if torch_launch.by == TORCHRUN:  # Its single process counts as started directly, even inside MPI.
            mpi = None
            marker = ""
    return mpi, marker


def _belongs_to_ancestor(marker: str) -> bool:
    """Return whether the MPI rank in the variable ``marker`` is that of an ancestor of this process."""
    variables = marker, *_JOB_VARIABLES
    if is_inherited(variables) or ancestor_uses_mpi(variables):
        return True
    return marker == _PMIX_RANK and (_is_pool_worker() or os.environ.get(_OPEN_MPI_START) == "singleton")


def _is_pool_worker() -> bool:
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is not None and multiprocessing.parent_process() is not None


def sized_launch() -> Launch | None:
    """Like :func:`launched`, for a caller that is about to connect the ranks.

    If the launcher has set only PMIx's variables, this starts MPI to learn the job's size (collective).
    """
    launch, marker = _innermost_launch()
    if _Process.pmix_size:
        return launch
    if marker == _PMIX_RANK:
        # A rank beyond MPI's size proves that MPI has missed the job, which runtime.start reports.
        _Process.pmix_size = max(world_size(), int(os.environ[_PMIX_RANK]) + 1)
    elif launch is not None and _is_made_by_script(launch) and _mpi_launch()[1] == _PMIX_RANK:
        # The script may have grouped only some ranks, such as a node's. Unless MPI finds more, they are all.
        if world_size() > launch.size:
            _Process.pmix_size = world_size()
    else:  # MPI would abort in the several processes that torchrun starts for one rank.
        return launch
    claim((_PMIX_RANK, *_JOB_VARIABLES))
    return launched()


def connectable_launch() -> Launch | None:
    """Like :func:`sized_launch`, for a caller that is about to start MPI if the launch does not need torch.

    Cray's srun sets PMI's variables whether or not a container's MPI can use them. If torch's variables
    describe the same tasks, MPI is therefore tried, and torch takes over unless it connects them.
    """
    launch = sized_launch()
    if launch is None or as_srun_tasks(launch) is None:
        return launch
    torch_launches = _from_torch_variables(), _from_default_group()
    if any(torch_launch and torch_launch.size == launch.size for torch_launch in torch_launches):
        _Process.lacks_mpi = world_size() != launch.size
    return launched()


def claim_launch() -> None:
    """Record in the environment that this process is the rank, so that no subprocess takes its place."""
    claim(_TORCH_RANK)
    mpi_rank_variables = [variable for _, variable, _ in _MPI_LAUNCHERS]
    for rank_variable in (*mpi_rank_variables, "SLURM_PROCID", _PMIX_RANK):
        claim((rank_variable, *_JOB_VARIABLES))


def is_subprocess_of_rank() -> bool:
    """Return whether :func:`launched` has ignored the launcher of a rank that started this process."""
    return _Process.of_rank


def device_rank(local_rank: int) -> int:
    """Return the number that selects this rank's GPU: the launcher's LOCAL_RANK, or else `local_rank`.

    They differ if a run uses only some ranks of the job, or an elastic run has lost some.
    """
    if _Process.device_rank is not None:
        return _Process.device_rank
    launch = launched()
    given = os.environ.get("LOCAL_RANK", "")
    is_set = TICKET_VARIABLE in os.environ or (launch is not None and launch.needs_torch)
    return int(given) if is_set and given.isdecimal() else local_rank


def assign_device_rank(number: int | None) -> None:
    """Make :func:`device_rank` return ``number``, or with None follow the launcher again."""
    _Process.device_rank = number


def _mpi_launch() -> tuple[Launch | None, str]:
    """Return the launch by mpirun or srun, if it is known, and the variable that holds its rank, or ""."""
    for launcher, rank_variable, size_variable in _MPI_LAUNCHERS:
        if rank_variable in os.environ and size_variable in os.environ:
            launch = Launch(launcher, int(os.environ[rank_variable]), int(os.environ[size_variable]))
            return launch, rank_variable
    if srun := _srun_launch():
        return srun, "SLURM_PROCID"
    if not _is_client_of_pmix():
        return None, ""
    launch = Launch("mpiexec", int(os.environ[_PMIX_RANK]), _Process.pmix_size)
    if launch.size > 1:
        return launch, _PMIX_RANK
    return None, _PMIX_RANK


def _is_client_of_pmix() -> bool:
    """Return whether a PMIx server other than Slurm's, whose tasks are counted already, expects this rank."""
    return (
        _PMIX_RANK in os.environ
        and any(name.startswith("PMIX_SERVER_URI") for name in os.environ)
        and not os.environ.get("PMIX_NAMESPACE", "").startswith("slurm.")
        and TICKET_VARIABLE not in os.environ
    )


def as_srun_tasks(launch: Launch) -> Launch | None:
    """Return `launch` as a launch by srun if its ranks are the tasks of a job step, whatever --mpi is."""
    srun = _srun_launch()
    return srun if srun and launch.by in (SRUN, "mpiexec") and srun.size == launch.size else None


def _srun_launch() -> Launch | None:
    if in_step_of_srun() and (tasks := int(os.environ["SLURM_STEP_NUM_TASKS"])) > 1:
        return Launch(SRUN, int(os.environ["SLURM_PROCID"]), tasks)
    return None


def _from_torch_variables() -> Launch | None:
    if not all(os.environ.get(name) for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR")):
        return None
    if is_inherited(_TORCH_RANK):
        _Process.of_rank = True
        return None
    rank = os.environ["RANK"]
    size = os.environ["WORLD_SIZE"]
    if not (rank.isdecimal() and size.isdecimal() and int(rank) < int(size)):
        raise ConfigError(
            f"RANK, WORLD_SIZE: got {rank!r}, {size!r}, expected integers with 0 <= RANK < WORLD_SIZE. "
            "Correct these environment variables, or unset them."
        )
    launcher = TORCHRUN if "TORCHELASTIC_RUN_ID" in os.environ else TORCH_VARIABLES
    return Launch(launcher, int(rank), int(size))


def _from_default_group() -> Launch | None:
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available() or not distributed.is_initialized():
        return None
    if _Process.forked_group is not None and _default_group() is _Process.forked_group:
        _Process.of_rank = True
        return None
    return Launch(TORCH_SCRIPT, distributed.get_rank(), distributed.get_world_size())


def _is_inside(torch: Launch, mpi: Launch, marker: str) -> bool:
    """Return whether the ranks of `torch` take precedence over those of `mpi`, whose rank is in `marker`."""
    if torch.by != TORCHRUN and torch.size == mpi.size:
        # The same processes under two names. Without PMIx, MPI cannot connect the tasks of srun.
        return _Process.lacks_mpi or (mpi.by == SRUN and _PMIX_RANK not in os.environ)
    if _is_made_by_script(torch):
        # The script has grouped MPI's ranks, for example by node, unless it has started processes itself.
        return torch.size > mpi.size or _is_pool_worker()
    _, environment = torch_launcher_process()
    if environment:  # torch's launcher is the inner one if it was itself started as an MPI rank.
        return marker in environment
    return torch.by == TORCHRUN


def _is_made_by_script(launch: Launch) -> bool:
    """Return whether this process, and no launcher, has made the group or set torch's variables."""
    if launch.by == TORCH_VARIABLES:
        return torch_launcher_process()[0] == os.getpid()
    return launch.by == TORCH_SCRIPT


def torch_launcher_process() -> tuple[int, Mapping[str, str]]:
    """Return the id and environment of the process that set RANK. The environment is empty if unreadable."""
    current_values = [os.environ.get(name) for name in ("RANK", "WORLD_SIZE")]
    # The nearest process in the lineage that did not start with these values is the one that has set them.
    for process, environment in lineage(os.getpid()):
        if [environment.get(name) for name in ("RANK", "WORLD_SIZE")] != current_values:
            return process, environment
    return 0, {}
