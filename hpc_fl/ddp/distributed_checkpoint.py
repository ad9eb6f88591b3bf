"""The loading of a compression state by ``torch.distributed.checkpoint`` (DCP).

``dcp.load`` calls an object's ``state_dict()``, fills in the entries that it finds there, and fails on any
that the checkpoint lacks. A new state cannot name its entries, because buckets are fixed only in the first
step. Inside ``dcp.load``, ``state_dict()`` therefore returns a template of what the checkpoint holds.

DCP does not tell an object which checkpoint is loaded, so the reader is taken from the frame of its ``load``.
"""

import inspect
import sys
from collections.abc import Collection, Mapping
from typing import Any, Final, TypeAlias

import torch

Saved: TypeAlias = dict[tuple[str, ...], Any]
"""The entries of one state dict by their paths, with DCP's metadata of each."""
ABSENT: Final = "absent"
"""The only key of a template if the checkpoint holds no compression state. Its value has nothing to load."""
_SIGNATURES: Final = (("format", "buckets", "world_size"), ("mesh", "summary"))
"""The keys that identify the state of a DDP module, and that of a sharded model."""


def states_being_loaded() -> list[Saved] | None:
    """Return the compression states under the key that ``dcp.load`` is loading, or None outside that call."""
    # Search the call stack for the frame of dcp.load.
    loader = sys.modules.get("torch.distributed.checkpoint.state_dict_loader")
    frame = inspect.currentframe()
    code = loader and inspect.unwrap(loader.load).__code__
    while frame is not None and frame.f_code is not code:
        frame = frame.f_back
    if frame is None or not {"key", "storage_reader"} <= set(frame.f_locals):
        return None

    try:
        metadata = frame.f_locals["storage_reader"].read_metadata()
    except OSError:  # dcp.load is about to report that, or to read the metadata of each rank instead.
        return None
    if not metadata.planner_data:  # The script's planner has not flattened the dictionaries.
        return None

    # The saved entries under the key that is being loaded, by their paths in the nested dictionaries.
    entries = {
        path: metadata.state_dict_metadata[name]
        for name, path in metadata.planner_data.items()
        if path[0] == frame.f_locals["key"] and name in metadata.state_dict_metadata
    }
    # An object of the script's may have put the state anywhere inside its own.
    roots = []
    for path in entries:
        parent = path[:-1]
        for first, *others in _SIGNATURES:
            if path[-1] == first and all((*parent, other) in entries for other in others):
                roots.append(parent)
    return [
        {path[len(root) :]: entry for path, entry in entries.items() if path[: len(root)] == root}
        for root in roots
    ]


def template_of(states: list[Saved], names: Collection[str], rank: int, ranks: int) -> dict[str, Any]:
    """Return an empty state dict of a DDP module, with the entries that ``rank`` of ``ranks`` loads.

    Of several ``states``, it takes the one whose parameters have the module's ``names``.
    """
    fitting = (state for state in states if {path[1] for path in state if path[0] == "shapes"} == set(names))
    template: dict[str, Any] = {"shapes": {}, "shared": {}, "ranks": {}}
    for (*parents, name), metadata in next(fitting, states[0]).items():
        # The paths ranks/R/... and entries/R belong to the saved rank R, which goes to rank R mod ``ranks``.
        if parents[:1] == ["ranks"]:
            owner = parents[1]
        elif parents == ["entries"]:
            owner = name
        else:
            owner = "shared"
        if owner != "shared" and int(owner) % ranks != rank:
            continue

        # Create the nested dictionaries. DCP has turned the ranks' integer keys into strings.
        place: dict[Any, Any] = template
        for depth, parent in enumerate(parents):
            is_rank_number = depth == 1 and parents[0] == "ranks"
            place = place.setdefault(int(parent) if is_rank_number else parent, {})
        is_tensor = hasattr(metadata, "size")
        if is_tensor:
            place[name] = torch.empty(metadata.size, dtype=metadata.properties.dtype, device="cpu")
        else:
            place[name] = None
    return template


def is_absent(state: object) -> bool:
    """Return whether ``state`` is the template for a checkpoint without a compression state."""
    return isinstance(state, Mapping) and list(state) == [ABSENT]
