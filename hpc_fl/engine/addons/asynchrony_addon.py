"""The schedulers of runs that train in the background or in virtual time."""

from typing import TYPE_CHECKING

from hpc_fl.engine.addons.loader import on_first_use

if TYPE_CHECKING:
    from hpc_fl.engine.rounds.asynchronous.background import BackgroundTrainer
    from hpc_fl.engine.rounds.asynchronous.durations import Durations
    from hpc_fl.engine.rounds.asynchronous.overlap import OverlapScheduler
    from hpc_fl.engine.rounds.asynchronous.push_pull import PushPullExecutor
    from hpc_fl.engine.rounds.asynchronous.realtime import RealTimeScheduler
    from hpc_fl.engine.rounds.asynchronous.repeats import RepeatingExecutor, UpdateMerger
    from hpc_fl.engine.rounds.asynchronous.virtual_time import (
        VirtualAsynchronous,
        VirtualSSP,
        VirtualSynchronous,
    )

__getattr__ = on_first_use(__name__)
