"""Sets torch's default dtype as scientific scripts do."""

from contextlib import contextmanager

import torch


@contextmanager
def default_float64():
    torch.set_default_dtype(torch.float64)
    try:
        yield
    finally:
        torch.set_default_dtype(torch.float32)
