"""The transport for torch.distributed's stores: TCP for host memory and control, NCCL for GPU tensors.

After a restart by torchrun or a new ``init_process_group``, the ranks connect again, whatever the store holds
from before. If a rank exits before connecting, the others raise within seconds if they were given a group
that has gloo, or if torchrun has another rank on that host. Otherwise they say for whom they wait, until the
timeout. The sender of a corrupt header, or of a message longer than the host's memory, is disconnected.

A reduction or optimiser that is not closed frees its threads and sockets once nothing refers to it or its
group, at the latest when the next group connects. Only asynchronous gossip needs ``close()``. The connections
of ``train`` and ``hvd.init`` are reused until the process exits.

A rank holds one socket for each other rank. It raises its soft limit on open files, or says at the start that
the hard limit is too low. From 9 ranks on, barriers, gathers and short sums take about log2 P messages.
"""
