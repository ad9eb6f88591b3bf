"""The messages by which the ranks agree on a run's configuration and on the sites' limits."""

from typing import Final

from hpc_fl.comm.gate.kind import MessageKind

CONFIGURATION: Final = MessageKind(
    "configuration",
    "from rank 0 only: the run's configuration and the path of its run folder. After the first generation "
    "of an elastic run, where any site can be rank 0, without `data`, paths and the site's own settings",
    "rank 0's settings, including the paths in them",
)
CONSENT: Final = MessageKind(
    "consent",
    "the site's name, whether it has data, its policy's min_sites, whether the policy limits data or "
    "epsilon, and the names of the keys that it refuses, without their values",
    "who refuses the run and for which key; a refusal for min_people shows that the site has fewer people",
)
BUDGET_STATUS: Final = MessageKind(
    "budget status",
    "if a site's policy has max_epsilon: whether this site can afford another round",
    "the round in which a site's budget is spent",
)
