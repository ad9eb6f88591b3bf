"""Configuration -> objects."""

from hpc_fl.assemble.codec import make_codec as make_codec
from hpc_fl.assemble.context import RunContext as RunContext
from hpc_fl.assemble.context import make_context as make_context
from hpc_fl.assemble.exchange import EXCHANGES as EXCHANGES
from hpc_fl.assemble.memory import MemoryPlan as MemoryPlan
from hpc_fl.assemble.memory import memory_table as memory_table
from hpc_fl.assemble.memory import plan_memory as plan_memory
from hpc_fl.assemble.memory import plan_stages as plan_stages
from hpc_fl.assemble.model import make_model as make_model
from hpc_fl.assemble.parties import make_partition as make_partition
from hpc_fl.assemble.parts import COHORTS as COHORTS
from hpc_fl.assemble.parts import make_dataset as make_dataset
from hpc_fl.assemble.parts import pick_device as pick_device
from hpc_fl.assemble.parts import read_data as read_data
from hpc_fl.assemble.rounds import make_rounds as make_rounds
