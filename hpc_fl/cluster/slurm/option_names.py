"""The names of sbatch's long options, from its manual and from Slurm's ``src/common/slurm_opt.c``."""

from typing import Final

NEED_VALUE: Final = frozenset(
    (
        "account", "acctg-freq", "array", "batch", "bb", "bbf", "begin", "chdir", "cluster-constraint",
        "clusters", "comment", "constraint", "container", "container-id", "core-spec", "cores-per-socket",
        "cpu-freq", "cpus-per-gpu", "cpus-per-task", "deadline", "delay-boot", "dependency", "distribution",
        "error", "exclude", "export", "export-file", "extra", "extra-node-info", "gid", "gpu-bind",
        "gpu-freq", "gpus", "gpus-per-node", "gpus-per-socket", "gpus-per-task", "gres", "gres-flags", "hint",
        "input", "job-name", "kill-on-invalid-dep", "licenses", "mail-type", "mail-user", "mcs-label", "mem",
        "mem-bind", "mem-per-cpu", "mem-per-gpu", "mincpus", "network", "nodefile", "nodelist", "nodes",
        "ntasks", "ntasks-per-core", "ntasks-per-gpu", "ntasks-per-node", "ntasks-per-socket", "open-mode",
        "output", "partition", "power", "prefer", "priority", "profile", "qos", "reservation", "segment",
        "signal", "sockets-per-node", "switches", "thread-spec", "threads-per-core", "time", "time-min",
        "tmp", "tres-bind", "tres-per-task", "uid", "wait-all-nodes", "wckey", "wrap",
    )
)  # fmt: skip
_VALUE_OPTIONAL_OR_NONE: Final = (
    "contiguous", "exclusive", "get-user-env", "help", "hold", "ignore-pbs", "nice", "no-kill", "no-requeue",
    "overcommit", "oversubscribe", "parsable", "propagate", "quiet", "reboot", "requeue", "resv-ports",
    "spread-job", "stepmgr", "test-only", "usage", "use-min-nodes", "verbose", "version", "wait",
)  # fmt: skip
_SPELLINGS: Final = {name: name for name in (*NEED_VALUE, *_VALUE_OPTIONAL_OR_NONE)} | {
    "cluster": "clusters",
    "ntasks-per-tres": "ntasks-per-gpu",
    "tasks-per-node": "ntasks-per-node",
}


def meanings(spelling: str) -> list[str]:
    """Return the options that a spelling without dashes may stand for. sbatch accepts a prefix of one."""
    if spelling in _SPELLINGS:
        return [_SPELLINGS[spelling]]
    return sorted({name for known, name in _SPELLINGS.items() if known.startswith(spelling)})


def full_name(spelling: str) -> str:
    """Return the option that sbatch takes a spelling for, such as "dependency" for "depend".

    Other spellings, such as a plugin's options, are returned without their dashes, for sbatch to judge.
    """
    spelling = spelling.lstrip("-")
    names = meanings(spelling)
    return names[0] if len(names) == 1 else spelling
