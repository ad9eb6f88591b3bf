"""Elastic runs, which continue when workers are lost or join."""

from typing import TYPE_CHECKING

from hpc_fl.engine.addons.loader import on_first_use

if TYPE_CHECKING:
    from hpc_fl.elastic.loop import Attempt
    from hpc_fl.elastic.scripts import describe_tensors
    from hpc_fl.engine.callbacks.commits import RoundCommits
    from hpc_fl.engine.callbacks.record_copies import RecordCopies
    from hpc_fl.engine.session.elastic import train_under_ulfm, train_with_ticket

__getattr__ = on_first_use(__name__)
