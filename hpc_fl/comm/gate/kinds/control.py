"""The messages that coordinate a run: its start, checkpoints, measurements and failures."""

from typing import Final

from hpc_fl.comm.gate.kind import MessageKind

SYNCHRONISATION: Final = MessageKind(
    "synchronisation",
    "barriers, the forming of groups of ranks, and requests to stop",
    "when the site reaches each step",
)
CLOCK_WISHES: Final = MessageKind(
    "clock wishes",
    "between rounds, one number: whether the site wants to continue, to write a timed checkpoint, or to stop",
    "that a site has received a stop signal, or that its job is near the time limit",
)
MEMBERSHIP: Final = MessageKind(
    "membership",
    "a random challenge, and a response that proves the pre-shared key",
    "whether the site has the key",
)
MACHINE: Final = MessageKind(
    "machine",
    "hashes of the machine's name, boot and cores, its free memory, the memory that the model needs there, "
    "where a split model is cut, and whether copies between its GPUs work",
    "which sites share a machine, and their memory",
)
SPEED: Final = MessageKind(
    "speed",
    "for automatic choices: test buffers of zeros, the network's timings, and training steps per second",
    "how fast the site's machine and connection are",
)
INITIAL_MODEL: Final = MessageKind(
    "initial model",
    "a hash of each tensor of the untrained model, and from rank 0 the tensors that differ between sites",
    "rank 0's initial model, and whether the site built the same one",
)
MODEL_CALL: Final = MessageKind(
    "model call",
    "whether the model computes its own loss, over what it averages, and whether the site refuses the loss",
    "the form of the site's batches",
)
PUBLIC_SAMPLES: Final = MessageKind(
    "public samples",
    "a hash of the public samples in `strategy.shared`",
    "whether the site has the same public samples",
)
SPLIT_MODEL: Final = MessageKind(
    "split model",
    "under `parallel.party_ranks`, among the ranks of one party: a hash of all its rows, blinded if "
    "cryptography is installed, and only if the hashes are equal, activations, their gradients and state",
    "whether those ranks have the same rows. The sites of a lead reject this option",
)
FOLDERS: Final = MessageKind(
    "folders",
    "random marks that show which ranks share a run folder, and whether it is free and has enough room",
    "which sites share a folder; no path but that of rank 0's folder",
)
CHECKPOINTS: Final = MessageKind(
    "checkpoints",
    "the rounds that have a checkpoint, a checksum of the state that all sites share, and, among ranks that "
    "share a folder, the names and checksums of their files",
    "whether the site can resume from a round",
)
SHARED_STATE: Final = MessageKind(
    "shared state",
    "from one rank, when a run with absent sites resumes or an elastic run recovers: the global model, the "
    "server state and the checkpoint's metadata",
    "what the sites that were present have already",
)
COMMITS: Final = MessageKind(
    "commits",
    "in an elastic run: the rounds that the site holds in memory, the names of the workers, and after each "
    "round whether the site has heard of newcomers, spares, a stop or the loss of the store. After a "
    "recovery, whether its parties' state is older than the global model",
    "when the site took part; none of its parties' state",
)
RECORDS: Final = MessageKind(
    "records",
    "in an elastic run with several run folders: from rank 0 each line of `metrics.jsonl`, and after a "
    "change of the group the length and checksum of the site's copy, and the whole file from one site",
    "the records of all rounds, also of those before the site joined",
)
COORDINATOR: Final = MessageKind(
    "coordinator",
    "in an elastic run over the store, past the gate and so not in the audit log: to the launcher a proof of "
    "the run's secret, the release, the host's name, boot id and addresses, the process id, the "
    "settings that all sites share, heartbeats with the number of commits, connection errors and the exit "
    "code; to the other workers, pings",
    "all of this, but no data setting or path. The other workers learn the site's host name and address",
)
EXCLUSIONS: Final = MessageKind(
    "exclusions",
    "which of the site's parties had an update that was not finite, and in which tensor of the model",
    "that a party's training has diverged",
)
CONNECTION: Final = MessageKind(
    "connection",
    "over TLS: the site's certificate, release and clock, and notices that it stops or is still there",
    "who takes part, and who stopped the run",
)
STALLS: Final = MessageKind(
    "stalls",
    "over MPI or torch.distributed, after 5 seconds in one call: its name, and the script's name and line",
    "where the site waits, to rank 0",
)
FAILURE: Final = MessageKind(
    "failure",
    "whether a step has failed at the site, the class of the error, whether the disk is full, and the exit "
    "code, but not the error's text",
    "which site failed, and the class of the error",
)
UNDECLARED: Final = MessageKind(
    "undeclared",
    "whatever your own code sends without declaring a kind",
    "unknown, so it is refused unless `accept` lists `undeclared_messages`",
)

CONTROL_FRAMES: Final = {"machine": MACHINE, "failure": FAILURE}
"""The kinds of the frames that the TLS transport sends by itself, by name. The others are CONNECTION."""
