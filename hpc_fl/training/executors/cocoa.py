"""CoCoA+ for ridge regression: exact local dual solutions are summed, and the duality gap bounds the error.

Ma, Smith, Jaggi, Jordan, Richtarik, Takac: Adding vs. Averaging in Distributed Primal-Dual Optimization, ICML
2015 (CoCoA+ with gamma = 1). With l(a) the squared error of one of n samples, and a dual variable alpha_i for
each, kept by its party:

    P(w) = 1/n sum_i l_i(w x_i) + l2/2 |w|^2        w = 1/(l2 n) sum_i alpha_i x_i
    D(alpha) = -1/n sum_i l_i*(-alpha_i) - l2/2 |w|^2        P(w) - P(optimum) <= P(w) - D(alpha)

Party k maximises D over its own variables with the last term K times as large, K the number of parties, so
that the sum of all their steps is one that makes D larger, too.
"""

from collections.abc import Iterator, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.gate.kinds.scores import DUALITY_GAP
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.state import PartyStates
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import DataError, ModelError
from hpc_fl.training.evaluation.measure import Measure, Sum
from hpc_fl.training.executor import Received, StepHook, Trained

_DUAL = "dual"


class Cocoa:
    """The CoCoA+ executor for a single linear layer. It resets the weights to zero.

    The bias is treated as the weight of a constant feature, and so is penalised too. ``sizes`` holds every
    party's sample count, and ``optimizers`` each hosted party's float64 dual variables (samples, outputs).
    """

    name = "loop"
    side_by_side = 1

    def __init__(
        self,
        model: FlatModel,
        store: PartyStore,
        sizes: NDArray[np.int64],
        l2: float,
        measure: Measure,
        secure_sum: Sum | None = None,
    ) -> None:
        self._model = model
        self._store = store
        self._sizes = sizes
        self._l2 = l2
        self._measure = measure
        self._secure_sum = secure_sum
        self._biased = len(model.segments) > 1
        self._outputs = model.segments[0].shape[0]
        self.optimizers: PartyStates = {}
        model.params.zero_()

    def train(
        self, party_ids: Sequence[int], received: Received, round_: int, hook: StepHook | None = None
    ) -> Iterator[Trained]:
        assert isinstance(received, Tensor)
        if frozen := self._model.frozen_segments():
            raise ModelError(
                f"training.solver: cocoa solves for all weights at once, but {frozen[0].name} has been "
                "frozen. Leave it trainable, or remove training.solver."
            )
        store = self._store.of(party_ids)
        weights = self._matrix(received)
        for party in party_ids:
            x, y = self._samples(store, party)
            dual = self._dual(party, y)
            errors = y - x @ weights.t()
            step = self._solve(x, errors - self._outputs / 2 * dual)
            self.optimizers[party] = {_DUAL: dual + step}
            # The exchange weights a party by its samples. Dividing by them turns that mean into a sum.
            change = step.t() @ x / (self._l2 * max(1, len(x)))
            loss = errors.square().mean().float().reshape(1) if len(x) else errors.new_zeros(1).float()
            count = np.array([len(x)])
            yield Trained((party,), self._flat(change)[None], loss, count, np.minimum(count, 1))

    def _solve(self, x: Tensor, wanted: Tensor) -> Tensor:
        """Solve (c I + s x x') step = wanted for the dual step, through a (features, features) system."""
        # c = outputs / 2 and s = K / (l2 n). By the Woodbury identity, the solution is
        # (wanted - s x (c I + s x'x)^-1 x' wanted) / c.
        scale = np.count_nonzero(self._sizes) / (self._l2 * int(self._sizes.sum()))
        half_outputs = self._outputs / 2
        inner = half_outputs * torch.eye(x.shape[1], dtype=x.dtype, device=x.device) + scale * (x.t() @ x)
        solution: Tensor = torch.linalg.solve(inner, x.t() @ wanted)
        return (wanted - scale * (x @ solution)) / half_outputs

    def gap(self, params: Tensor) -> float:
        """Return the duality gap P(w) - D(alpha), which bounds the error. Every rank must call this."""
        weights = self._matrix(params)
        store = self._store.of(self._store.party_ids)
        # Over the samples, add up the losses l_i, the dual terms -l_i*(-alpha_i), and alpha_i x_i.
        sums = torch.zeros(2, dtype=torch.float64, device=weights.device)
        moment = torch.zeros_like(weights)
        for party in store.party_ids:
            x, y = self._samples(store, party)
            dual = self._dual(party, y)
            sums[0] += (y - x @ weights.t()).square().sum() / self._outputs
            sums[1] += (dual * y - self._outputs / 4 * dual.square()).sum()
            moment += dual.t() @ x

        message = torch.cat([sums, moment.flatten()]).cpu()
        if self._secure_sum is None:
            self._measure.reduce(message, "measuring", message=DUALITY_GAP)
        else:
            message = torch.from_numpy(self._secure_sum(message.numpy()))

        # ``moment`` becomes the w of the dual variables, whose penalty D subtracts.
        primal, dual_value = (message[:2] / int(self._sizes.sum())).tolist()
        moment = message[2:] / (self._l2 * int(self._sizes.sum()))
        return float(primal - dual_value + self._l2 / 2 * (weights.square().sum().cpu() + moment @ moment))

    def _samples(self, store: PartyStore, party: int) -> tuple[Tensor, Tensor]:
        """Return a party's float64 features, with a constant column for the bias, and its targets."""
        x, y = store[party]
        rows = x.flatten(1).double()
        if self._biased:
            rows = torch.cat([rows, rows.new_ones(len(rows), 1)], 1)
        return rows, y.double().reshape(len(y), self._outputs)

    def _dual(self, party: int, like: Tensor) -> Tensor:
        """Return the party's dual variables, which start as zeros in the shape of its targets ``like``."""
        state = self.optimizers.get(party)
        if state is None:
            return torch.zeros_like(like)
        if len(state[_DUAL]) != len(like):
            raise DataError(
                f"training.solver: cocoa: party {party} had {len(state[_DUAL])} samples when the run began, "
                f"and has {len(like)} now: resume with the same data, or begin a new run"
            )
        return state[_DUAL].to(like)

    def _matrix(self, params: Tensor) -> Tensor:
        """Reshape flat parameters into a float64 matrix (outputs, features), with the bias last."""
        parts = [segment.of(params).reshape(self._outputs, -1) for segment in self._model.segments]
        return torch.cat(parts, 1).double()

    def _flat(self, matrix: Tensor) -> Tensor:
        """Flatten a result of :meth:`_matrix` back into float32 parameters (n,)."""
        features = matrix.shape[1] - self._biased
        return torch.cat([matrix[:, :features].flatten(), matrix[:, features:].flatten()]).float()
