"""A damaged state of ``ddp.compress`` is rejected by name, and nothing of it is loaded."""

from copy import deepcopy

import pytest
import torch
from laws.ddp_ranks import MAIN, Net, Rank, on_ranks

from hpc_fl.errors import CheckpointError


def own(state):
    return next(iter(state["ranks"].values()))


def as_released(state):
    del state["entries"]
    return state


DAMAGE = {
    "0.residual contains NaN": lambda state: own(state)["0.residual"].view(-1)[-1:].fill_(torch.nan),
    "1.residual contains an infinity": lambda state: own(state)["1.residual"].fill_(-torch.inf),
    "0.residual is missing": lambda state: own(state).pop("0.residual"),
    "residual is missing": lambda state: own(as_released(state)).pop("1.residual"),
    r"0.residual, .* is missing": lambda state: own(state).clear(),
    r"the residuals of rank \d are missing": lambda state: state["ranks"].clear(),
    r"0.residual is torch.float32 of shape \(3,\)": lambda state: own(state).update(
        {"0.residual": torch.ones(3)}
    ),
    "0.residual is a list": lambda state: own(state).update({"0.residual": [0.0]}),
    "0.carry.99 of shape .* belongs to no": lambda state: state["shared"].update(
        {"0.carry.99": torch.ones(1)}
    ),
    "0.agreed has the shape": lambda state: state["shared"].update({"0.agreed": torch.ones(0)}),
    "0.place is .* no shard": lambda state: own(state).update(
        {"0.server": torch.ones(2), "0.place": torch.tensor([10**9, 2])}
    ),
    "world_size is 1000000000000": lambda state: state.update(world_size=10**12),
    "residuals of rank 5, but world_size is 2": lambda state: state["ranks"].update({5: own(state)}),
    "steps is -1": lambda state: state.update(steps=-1),
    "shared: is a NoneType": lambda state: state.update(shared=None),
    "buckets is": lambda state: state["buckets"].pop(),
}


@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize("codec", ["topk", "onebit"])
def test_each_fault_is_named_and_training_continues_as_if_nothing_was_loaded(codec, running):
    module = Net()

    def work(group):
        saved = Rank(group, module, MAIN[codec]).train(range(3)).state.state_dict(gather=False)
        rank, untouched = (Rank(group, module, MAIN[codec]).train(range(2 * running)) for _ in range(2))
        for says, damage in DAMAGE.items():
            damage(state := deepcopy(saved))
            with pytest.raises(CheckpointError, match=f"damaged: .*{says}"):
                rank.state.load_state_dict(state)
        assert rank.state.steps == 2 * running
        assert torch.equal(rank.train([2, 3]).weights, untouched.train([2, 3]).weights)

    on_ranks(2, work)


def test_residuals_that_a_released_state_lacks_are_counted_without_listing_them():
    def work(group):
        rank = Rank(group, Net(), MAIN["topk"]).train(range(2))
        state = as_released(rank.state.state_dict())
        with pytest.warns(RuntimeWarning, match="rank 1, 2, .* and 9999991 more are lost"):
            rank.state.load_state_dict(state | {"world_size": 10**7})
        with pytest.warns(RuntimeWarning, match="the residuals of no rank"):
            rank.state.load_state_dict(state | {"ranks": {0: {}}})

    on_ranks(1, work)
