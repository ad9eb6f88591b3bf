"""Check that copies between GPUs deliver their values, which a machine's IOMMU or PCIe ACS can prevent.

Such a copy reports success, so a split model would train on zeros.
"""

import os
from collections.abc import Iterable, Sequence
from itertools import permutations
from typing import Final

import torch

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import gate_of
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import HpcFlError

_NUMBERS: Final = 16
ADVICE: Final = (
    "the usual cause is the IOMMU, or Access Control Services (ACS) on PCIe: ask the machine's administrator "
    "to turn them off, or use another machine"
)


def peer_copy_fault(devices: Iterable[torch.device]) -> str | None:
    """Copy a few numbers each way between all GPUs among ``devices``, and describe the first wrong copy.

    Returns:
        A clause that names the two GPUs, or None. A copy that raises an error proves nothing, and is skipped.
    """
    gpus = dict.fromkeys(device for device in devices if device.type == "cuda")
    for pair, (source, target) in enumerate(permutations(gpus, 2)):
        # Each pair gets other numbers, because the target's memory may still hold those of an earlier pair.
        sent = torch.arange(1, _NUMBERS + 1, dtype=torch.float32, device="cpu") + pair * _NUMBERS
        try:
            on_source = sent.to(source)
            received = on_source.to(target).cpu()
            is_wrong = torch.equal(on_source.cpu(), sent) and not torch.equal(received, sent)
        except Exception:  # A GPU may be full, or reserved by another process.
            continue
        if is_wrong:
            return (
                f"a copy from {source} to {target} delivers {'wrong values' if received.any() else 'zeros'}"
            )
    return None


def require_peer_copies(devices: Iterable[torch.device], groups: Sequence[Transport] = ()) -> None:
    """Check the copies between this rank's ``devices``. Every rank of ``groups`` must call this.

    Raises:
        HpcFlError: On all of these ranks, if a copy on any of them delivers other values than were sent.
    """
    fault = peer_copy_fault(devices)
    if fault is not None:
        machine = os.uname().nodename
        for group in groups:
            if gate_of(group) is not None:  # A site does not reveal its machine's name.
                machine = f"the machine of rank {group.rank}"
        fault = f"on {machine}, {fault}"

    for group in groups:
        fault = next(filter(None, allgather_json(group, fault)), None)
    if fault is not None:
        raise HpcFlError(f"copies between GPUs are broken, so a split model cannot train: {fault}; {ADVICE}")
