"""Gradient compression, FedAvg and DiLoCo for Hugging Face Trainer, Lightning and Accelerate, in one line.

Each framework has a module of its own, and this package imports none of them.

```python
from hpc_fl.integrations.transformers import compress

compression = compress(trainer)
```

When a framework starts again, the residuals and byte counts change as follows:

- Another ``train()`` or ``fit()``, also with ``model_init``, and each attempt of ``auto_find_batch_size``
  start from zero, or from the checkpoint.
- Lightning's ``lr_find`` compresses its steps too, and restores both afterwards.
- If ``prepare`` wraps a model again, the residuals restart from zero and the counts continue.
- With a new optimiser for the same wrapper, within one training, both continue.

After ``trainer.evaluate()``, Accelerate 1.16 no longer wraps the model in DDP, so that each rank would train
alone. The integration has the model wrapped again.
"""

from hpc_fl.integrations.training import TrainingCompression

__all__ = ["TrainingCompression"]
