"""What happens in a round: parties train and agree on one model, or keep their own and gossip."""

from hpc_fl.rounds.deadline import RoundDeadline as RoundDeadline
from hpc_fl.rounds.global_model import GlobalModelRounds as GlobalModelRounds
from hpc_fl.rounds.gossip import GossipRounds as GossipRounds
from hpc_fl.rounds.registry import RoundState as RoundState
from hpc_fl.rounds.rounds import Rounds as Rounds
from hpc_fl.rounds.streaming import StreamingRounds as StreamingRounds
from hpc_fl.rounds.vertical import VerticalRounds as VerticalRounds
