"""Builds the objects of a run from its configuration."""

from hpc_fl.assemble.codec import make_codec
from hpc_fl.assemble.context import RunContext, make_context
from hpc_fl.assemble.description import describe_run
from hpc_fl.assemble.exchange import EXCHANGES
from hpc_fl.assemble.memory import MemoryPlan, memory_table, plan_memory, plan_stages
from hpc_fl.assemble.model import make_model
from hpc_fl.assemble.parties import make_partition
from hpc_fl.assemble.parts import COHORTS, make_dataset, pick_device, read_data
from hpc_fl.assemble.rounds import make_rounds

__all__ = [
    "COHORTS",
    "EXCHANGES",
    "MemoryPlan",
    "RunContext",
    "describe_run",
    "make_codec",
    "make_context",
    "make_dataset",
    "make_model",
    "make_partition",
    "make_rounds",
    "memory_table",
    "pick_device",
    "plan_memory",
    "plan_stages",
    "read_data",
]
