"""A split by a trace: the model is cut into stages that work on micro-batches at the same time.

- ``capture`` traces the model, and ``trace_check`` and ``independence`` compare the trace with it.
- ``profile`` measures the layers, and ``planner`` chooses the cuts of a ``plan``.
- ``split`` places the tensors, and runs each step through the ``pipeline`` in the order of its ``schedule``.
- ``tensor_parallel`` divides single layers, and ``loss_weights`` weights the micro-batches' losses.

A replay differs from ``forward`` in two rare cases. A buffer whose update begins only after the first steps
advances in every micro-batch, and ``nn.Embedding(max_norm=...)`` ends with other weights.
"""
