"""Vertical federated learning, whose parties hold different columns."""

from typing import TYPE_CHECKING

from hpc_fl.engine.addons.loader import on_first_use

if TYPE_CHECKING:
    from hpc_fl.engine.assemble.vertical import make_vertical

__getattr__ = on_first_use(__name__)
