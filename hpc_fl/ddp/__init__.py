"""Gradient compression for ``DistributedDataParallel`` and for the replicas of an FSDP2 model, in one line.

```python
state = hpc_fl.ddp.compress(ddp_model, optimizer=optimizer)
```
"""

from hpc_fl.ddp.entry import compress
from hpc_fl.ddp.state import CompressionState

__all__ = ["CompressionState", "compress"]
