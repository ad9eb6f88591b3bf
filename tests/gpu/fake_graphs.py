"""A fake of CUDA graphs for the stand-in. Like a real graph, it repeats operators and runs no Python."""

from unittest.mock import Mock

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from hpc_fl.training.executors.capture import CaptureStream


class Recording(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if (
            torch.Tag.data_dependent_output in operator.tags
            or torch.Tag.dynamic_output_shape in operator.tags
        ):
            raise RuntimeError("called a synchronizing CUDA operation")
        result = operator(*args, **(kwargs or {}))
        if not (operator.is_view or torch.Tag.inplace_view in operator.tags):
            self.calls.append((operator, args, kwargs or {}, result))
        return result

    @torch.no_grad()
    def replay(self):
        for operator, args, kwargs, recorded in self.calls:
            result = operator(*args, **kwargs)
            for old, new in zip(tree_leaves(recorded), tree_leaves(result), strict=True):
                if isinstance(old, torch.Tensor) and old is not new:
                    old.data.copy_(new)


class FakeCaptureStream(CaptureStream):
    """Has one of the stand-in's streams. Those run at once, so the lanes can share the default generator."""

    def __init__(self, device):
        self._stream = torch.cuda.Stream(device)
        self._default_generator = self._usual_state = self._own_state = Mock()

    def capture(self, work):
        with Recording() as recording:
            work()
        return recording.replay
