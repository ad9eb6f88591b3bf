"""Gradient compression for Hugging Face Trainer, Lightning and Accelerate, with one import and one line.

Each framework has a module of its own, and this package imports none of them.

```python
from hpc_fl.integrations.transformers import compress

compression = compress(trainer)
```
"""

from hpc_fl.integrations.training import TrainingCompression

__all__ = ["TrainingCompression"]
