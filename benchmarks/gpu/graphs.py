"""The baseline ``graphs10``: FedAvg by hand-written CUDA graphs, with ten parties training at once."""

import copy
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.gpu import device
from benchmarks.gpu.tasks import Data
from benchmarks.gpu.workers import Run

_LANES: Final = 10
_CUDA: Final[Any] = torch.cuda
"""torch.cuda, whose streams and graphs have no type annotations."""


class _Lane:
    """A copy of the model with its own stream and generator, and a graph of one step for each batch size."""

    def __init__(self, data: Data, model: nn.Module, x: Tensor, y: Tensor) -> None:
        self._task = data.task
        self._x = x
        self._y = y
        self._model = copy.deepcopy(model)
        self._parameters = list(self._model.parameters())
        self.flat = device.flatten(self._parameters)
        # cuBLAS keeps a workspace for each stream, so lanes must not capture on a shared one.
        self.stream = _CUDA.Stream()
        self._pool = _CUDA.graph_pool_handle()
        self._generator = _CUDA.default_generators[0].clone_state()
        self._order = torch.zeros(int(data.sizes.max()) + data.task.batch, dtype=torch.int64, device="cuda")
        self._first_places = torch.arange(data.task.batch, device="cuda")
        self._places = self._first_places.clone()  # where in ``_order`` the next batch is
        self._graphs: dict[int, Any] = {}

    def _step(self, size: int) -> None:
        rows = self._order[self._places[:size]]
        loss = nn.functional.cross_entropy(self._model(self._x[rows]), self._y[rows])
        gradients = torch.autograd.grad(loss, self._parameters)
        weights = [parameter.data for parameter in self._parameters]
        torch._foreach_add_(weights, gradients, alpha=-self._task.lr)
        self._places.add_(size)

    def capture(self, size: int) -> None:
        """Record a step of ``size`` samples. The lane's stream must be current."""
        default = _CUDA.default_generators[0]
        before = default.graphsafe_get_state()
        default.graphsafe_set_state(self._generator)
        try:
            self._places.copy_(self._first_places)
            self._step(size)  # cuDNN chooses its algorithms.
            graph = self._graphs[size] = _CUDA.CUDAGraph()
            graph.capture_begin(self._pool)
            try:
                self._step(size)
            finally:
                graph.capture_end()
        finally:
            default.graphsafe_set_state(before)

    def train(self, global_model: Tensor, order: Tensor, seed: int) -> None:
        """Queue a party's epoch over the rows ``order``. The lane's stream must be current."""
        self._generator.manual_seed(seed)
        self.flat.copy_(global_model)
        self._order[: len(order)].copy_(order)
        self._places.copy_(self._first_places)
        for start in range(0, len(order), self._task.batch):
            self._graphs[min(self._task.batch, len(order) - start)].replay()


def train(run: Run, data: Data) -> list[float]:
    """Train, and return the start of the first round and the end of every round."""
    task = data.task
    model = task.make_model().cuda()
    global_model = device.flatten(list(model.parameters()))
    x, y = data.x.cuda(), data.y.cuda()
    lanes = [_Lane(data, model, x, y) for _ in range(_LANES)]
    torch.cuda.synchronize()
    batch_sizes = {task.batch, *(data.sizes % task.batch).tolist()} - {0}
    for lane in lanes:
        with torch.cuda.stream(lane.stream):
            for size in sorted(batch_sizes, reverse=True):
                lane.capture(size)

    main = _CUDA.current_stream()
    random = np.random.default_rng(run.seed)
    marks = [device.now()]
    for cohort in data.cohorts(run.seed, run.rounds):
        total = torch.zeros_like(global_model)
        shuffled = [data.rows(party).start + random.permutation(data.sizes[party]) for party in cohort]
        rows = torch.from_numpy(np.concatenate(shuffled)).cuda()
        for lane in lanes:
            lane.stream.wait_stream(main)
        for place, order in enumerate(torch.split(rows, list(map(len, shuffled)))):
            lane = lanes[place % _LANES]
            with torch.cuda.stream(lane.stream):
                lane.train(global_model, order, seed=int(random.integers(1 << 62)))
            main.wait_stream(lane.stream)  # The sum takes the parties in the cohort's order.
            total.add_(lane.flat, alpha=len(order))
            lane.stream.wait_stream(main)
        global_model.copy_(total / len(rows))
        marks.append(device.now())
    return marks
