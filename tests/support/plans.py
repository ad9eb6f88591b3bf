"""The decisions of a run, without building it."""

from hpc_fl.engine.plan.algorithm import plan_algorithm
from hpc_fl.engine.plan.components import make_components


def algorithm_of(config, ranks, module=None):
    return plan_algorithm(config, make_components(config), ranks, module)
