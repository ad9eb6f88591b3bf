"""The agreement on a run with the signature of earlier releases."""

from typing import Any

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.engine.agreement.agree import agree
from hpc_fl.engine.agreement.base import Agreement
from hpc_fl.engine.agreement.proposal import Application


def agree_on_run(config: Config, transport: Transport, rules: object, **options: Any) -> Agreement:
    """Have every rank review rank 0's configuration. ``options`` are those of :class:`Application`."""
    return agree(Application(config, transport, **options), rules)
