"""Gradient compression for ``torch.nn.parallel.DistributedDataParallel``, in one line.

```python
state = hpc_fl.ddp.compress(ddp_model, optimizer=optimizer)
```
"""

from hpc_fl.ddp.state import CompressionState, compress

__all__ = ["CompressionState", "compress"]
