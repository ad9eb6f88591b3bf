"""Runs a case of the device matrix: stop and resume across devices, then compare with one run on the CPU."""

from dataclasses import dataclass

import torch
from matrix_cases import merge

import hpc_fl
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.multidevice import parts_of
from hpc_fl.engine.session import Session

CPU = {"device": "cpu"}
GPU = {"device": "auto"}


@dataclass(frozen=True)
class Leg:
    """One session of a run on one rank, with the devices of all registered state at its start and its end."""

    result: hpc_fl.Result
    first_round: int
    device: torch.device
    devices_at_start: dict
    devices_at_end: dict

    @property
    def values(self):
        """The weights, the buffers and the test loss, on the CPU."""
        tensors = self.result.model.state_dict()
        return {name: tensor.cpu() for name, tensor in tensors.items()} | {"loss": self.result.loss}


def state_devices(session):
    """Return the devices of each registered tensor, by party (None for shared state) and name.

    The state of the exchange is left out, because it moves to its device only on first use.
    """
    state = session.federation.rounds.state()
    devices = {}
    for party, tensors in {None: state.shared, **state.parties}.items():
        for name, tensor in tensors.items():
            if not name.startswith("exchange."):
                devices[party, name] = {part.device for part in parts_of(tensor)}
    return devices


def run_leg(case, changes, folder, *, one_round=False, backward_threads=True, **objects):
    """Start or resume the run in ``folder``, with threads as ranks, and return a ``Leg`` for each rank.

    Without ``backward_threads``, a rank runs its backward passes itself, and not in a thread for each GPU.
    """
    config = hpc_fl.make_config(merge(case.settings, changes))
    resume = folder.exists()

    def work(transport):
        torch.autograd.set_multithreading_enabled(backward_threads)  # This holds only for the calling thread.
        session = Session(config, transport, run_dir=folder, resume=resume, **objects)
        first_round = session.federation.round
        at_start = state_devices(session) if resume else {}
        signals = StopSignals()
        if one_round:
            signals.ask("the test")
        result = session.run(signals)
        at_end = state_devices(session)
        session.close()
        return Leg(result, first_round, session.context.model.device, at_start, at_end)

    return run_ranks(case.ranks, work, timeout=300)


def check_case(case, folder, gpu=GPU, cpu=CPU, tolerance=None, *, via_cpu=True):
    """Train one round each on GPU, GPU, CPU and GPU, resuming from a checkpoint in between.

    Args:
        case: The case to run.
        folder: An empty directory.
        gpu: Changes to the configuration for the rounds on a GPU.
        cpu: Changes for the round on the CPU, and for the uninterrupted run that the result must match.
        tolerance: Replaces the tolerance of the case.
        via_cpu: If false, the second session trains all remaining rounds, which saves two sessions.
    """
    legs = [run_leg(case, gpu, folder / "resumed", one_round=True)]
    resumes = (gpu, cpu, gpu) if via_cpu else (gpu,)
    legs += [run_leg(case, changes, folder / "resumed", one_round=via_cpu) for changes in resumes]
    for first, second, *later in zip(*legs, strict=True):
        chain = [(leg.first_round, leg.device.type) for leg in (first, second, *later)]
        assert chain == [(0, "cuda"), (1, "cuda"), (2, "cpu"), (3, "cuda")][: len(legs)]
        assert second.devices_at_start == first.devices_at_end, changed(first, second)
    actual = legs[-1][0].values
    assert all(torch.as_tensor(value).isfinite().all() for value in actual.values())
    assert actual["loss"] != legs[-2][0].result.loss, "the last session did not train"
    if case.deterministic:
        expected = run_leg(case, cpu, folder / "uninterrupted")[0].values
        tolerance = case.tolerance if tolerance is None else tolerance
        torch.testing.assert_close(actual, expected, atol=tolerance, rtol=tolerance)


def changed(before, after):
    """Describe the tensors that a leg restored to other devices than the leg before had saved them from."""
    saved = before.devices_at_end
    restored = after.devices_at_start
    return "; ".join(
        f"{key} was saved from {saved.get(key)} and restored to {restored.get(key)}"
        for key in saved | restored
        if saved.get(key) != restored.get(key)
    )
