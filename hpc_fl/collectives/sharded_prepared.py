"""The sharded reduction by rows as a fixed list of launches, which a GPU bucket repeats in every step."""

from hpc_fl.collectives.prepared import Phase, Prepared, Workspace, prepare_phases
from hpc_fl.collectives.residual import Piece
from hpc_fl.collectives.row_coders import RoundedRows, RowCoder, SignRows, Terms
from hpc_fl.collectives.rows import Contributions, Rows
from hpc_fl.collectives.sharded_path import ShardedCall
from hpc_fl.collectives.sharded_rows import own_and_others
from hpc_fl.comm.group import GroupTransport
from hpc_fl.compression.backends.prepared import Launch


def prepare_rows(
    sharded_call: ShardedCall, coder: RowCoder, workspace: Workspace, *, deferred: bool
) -> Prepared | None:
    """Return the launches of a call, or None if the transport, the coder or the residuals do not allow them.

    The call is optimistic: a NaN only sets the workspace's flag. A residual needs memory at a fixed address,
    which it has once an ordinary call has run.
    """
    transport = sharded_call.transport
    x = sharded_call.x
    if not isinstance(transport, GroupTransport) or not isinstance(coder, RoundedRows | SignRows):
        return None
    if sharded_call.residual is None or sharded_call.sums_residual is None:
        return None

    # Each run of foreign shards, before or after the own one, has a residual. So has the own shard's sum.
    own_shard, runs = own_and_others(transport.rank, coder.width, x.numel())
    runs = list(filter(len, runs))
    residuals = [fixed for run in runs if (fixed := sharded_call.residual.fixed(x, run)) is not None]
    if not len(own_shard):
        return None
    sums_residual = sharded_call.sums_residual.fixed(own_shard.of(x), Piece(0, len(own_shard)))
    if sums_residual is None or len(residuals) < len(runs):
        return None

    kernels = workspace.kernels
    sent = coder.blank(transport.size, x.device)
    received = coder.blank(transport.size, x.device)
    own_sum = coder.blank(1, x.device)

    # Phase 1 encodes the foreign shards, and sends each to its owner.
    encode: list[Launch] = []
    for run, residual in zip(runs, residuals, strict=True):
        encode += coder.prepare_encode(kernels, run.of(x), residual, coder.rows_of(run, sent))
    scatter = Phase(encode, "alltoall", sent, received)

    # Phase 2 adds the other ranks' rows to the own shard, encodes the sum, and sends it to all.
    shares = sharded_call.call.shares()
    others = Contributions().of(Rows(received, kernels.flag), shares, transport.rank)
    terms = Terms(own_shard.of(x), shares[transport.rank], *others)
    # The received rows are dead once they are summed, so they then take the sums of all shards.
    gather = Phase(coder.prepare_sum(kernels, terms, sums_residual, own_sum), "allgather", own_sum, received)

    decode = coder.prepare_decode(kernels, received, x)
    return prepare_phases(
        transport,
        sharded_call.ledger,
        [scatter, gather],
        [*residuals, sums_residual],
        write=decode,
        deferred=deferred,
    )
