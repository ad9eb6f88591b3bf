"""A local step neither uploads data nor makes the host wait for the GPU."""

import pytest
import standin
import torch
from matrix_cases import make_case, merge, strategy_cases
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.engine.session import Session
from hpc_fl.training.executors.loop import is_finite_vector

pytestmark = pytest.mark.standin

ADAM = {"name": "Adam", "lr": 0.01}
NO_LOCAL_STEPS = "strategy-fedsgd"
NEEDS_SEVERAL_RANKS = "strategy-adpsgd"
STRATEGIES = [
    case
    for case in strategy_cases()
    if "pace" not in case.settings and case.name not in (NO_LOCAL_STEPS, NEEDS_SEVERAL_RANKS)
]
OPTIONS = [
    make_case("vmap-hook", strategy="scaffold", training={"executor": "vmap", "clip_norm": 0.1}),
    make_case("hook-clip-adam", strategy="fedprox", training={"clip_norm": 0.1, "optimizer": ADAM}),
    make_case("hogwild", training={"executor": "hogwild", "clip_norm": 0.1}),
    make_case("svrg", model="logistic", training={"solver": "svrg"}),
    make_case("bfloat16", training={"dtype": "bfloat16", "accumulate": 2}),
    make_case(
        "stages", training={"clip_norm": 0.1}, parallel={"stages": 2, "trace": True, "balance": "layers"}
    ),
]


def with_unused_parameter():
    module = nn.Linear(12, 3)
    module.unused = nn.Parameter(torch.ones(2))
    return module


def session_of(case, folder, steps, **objects):
    config = hpc_fl.make_config(merge(case.settings, {"parties": 2, "training": {"steps": steps}}))
    return Session(config, solo(), run_dir=folder / str(steps), **objects)


@pytest.mark.parametrize("executor", ["loop", "vmap"])
@pytest.mark.parametrize(
    "training",
    [{}, {"clip_norm": 0.1, "optimizer": ADAM, "balance_classes": True}],
    ids=["sgd", "clipped-adam"],
)
def test_local_training_never_blocks(executor, training, tmp_path):
    case = make_case("local", training={"executor": executor, **training})
    session = session_of(case, tmp_path, 3, model=with_unused_parameter)
    session.federation.step()
    with standin.record() as activity:
        trained = list(session.context.executor.train([0, 1], session.federation.params, 1))
    session.close()
    assert sum(one.steps.sum() for one in trained) == 6
    assert len(activity.syncs) == 0, str(activity.syncs)
    assert 0 < len(activity.h2d.where(blocking=False, pinned=True)) == len(activity.h2d) <= 3


@pytest.mark.parametrize("case", STRATEGIES + OPTIONS, ids=lambda case: case.name)
def test_more_local_steps_add_no_transfer_or_synchronisation_to_a_round(case, tmp_path):
    def second_round(steps):
        session = session_of(case, tmp_path, steps)
        session.federation.step()
        with standin.record() as activity:
            session.federation.step()
        session.close()
        return activity

    short = second_round(1)
    long = second_round(3)
    assert len(long.operations) > len(short.operations)
    for kind in ("syncs", "h2d", "d2h"):
        assert len(getattr(long, kind)) == len(getattr(short, kind)), str(getattr(long, kind))


@pytest.mark.parametrize("value", [3e38, torch.inf, -torch.inf, torch.nan])
def test_finiteness_check_allocates_nothing_of_the_size_of_the_update(value):
    update = torch.full((100_000,), 3e38, device="cuda")
    update[777] = value
    with standin.capacity(4096):
        assert is_finite_vector(update).item() == (value == 3e38)
