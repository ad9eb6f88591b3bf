"""A module's parameters as one contiguous float32 buffer, and its gradient as another.

::

    values  [ parameter | parameter | ... | personal parameter | statistic | statistic ]
            '------------------ trainable -----------------------''------ averaged -----'

Every float32 tensor of the module *is* a slice of ``values``, so nothing is packed or unpacked in a training
loop. Tensors of another dtype (half or double weights, integer counters) keep their own storage and are
bridged: :meth:`FlatModel.publish` writes them from ``values``, :meth:`FlatModel.collect_buffers` reads them
back.

If the module is spread over several devices, ``values`` is a ``MultiDeviceTensor`` in the same element order,
backed by one buffer per device.
"""

from hpc_fl.core.flat.model import FlatModel, tensors_of
from hpc_fl.core.flat.rules import Rule, buffers_by_rule, personal_names
from hpc_fl.core.flat.segments import STATISTICS, Segment

__all__ = ["STATISTICS", "FlatModel", "Rule", "Segment", "buffers_by_rule", "personal_names", "tensors_of"]
