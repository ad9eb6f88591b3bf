"""The wording of events, shared by the progress display and the log."""

from hpc_fl.core.telemetry.events import CheckpointWritten, PartyLeftOut, RunStarted
from hpc_fl.core.telemetry.units import format_seconds
from hpc_fl.errors import listed


def start_rows(event: RunStarted) -> dict[str, str]:
    """Return the settings with which a run starts, as texts by label."""
    parties = f"{event.parties:,} {'party' if event.parties == 1 else 'parties'}"
    ranks = f"{event.world_size:,} rank{'' if event.world_size == 1 else 's'}"
    rounds = f"{event.first_round} to {event.rounds}" if event.first_round <= event.rounds else "none left"
    return {
        "federation": f"{parties} on {ranks}",
        "rounds": rounds,
        "parameters": f"{event.parameters:,}",
        **event.facts,
    }


def describe_recovery(event: RunStarted) -> str:
    """Return a line about an elastic run that continues after a change of its group."""
    return f"training continues after round {event.first_round - 1}: {start_rows(event)['federation']}"


def describe_exclusion(event: PartyLeftOut) -> str:
    """Return a line that names the parties that were excluded from a round, and the reason."""
    noun = "party" if len(event.party_ids) == 1 else "parties"
    return f"round {event.round}: left out {noun} {listed(event.party_ids, 10)}: {event.reason}"


def describe_checkpoint(event: CheckpointWritten) -> str:
    """Return a line with a checkpoint's round, folder and writing time."""
    remark = " (the best round so far)" if event.best else ""
    return f"round {event.round}: checkpoint {event.path}{remark}, written in {format_seconds(event.seconds)}"
