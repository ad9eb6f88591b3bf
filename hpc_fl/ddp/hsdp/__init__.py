"""The exchange between the replicas of a model that FSDP2 has sharded (hybrid sharded data parallelism).

With ``set_gradient_divide_factor(f)``, the gradient is the sum over the ranks of all replicas divided by f,
also on a 1-D mesh. A chunked loss, which reduces the output layer in a ``backward()`` of its own, shares the
exchange of the pass that follows. Parameters that FSDP2 ignores are not exchanged.

On a 2-D mesh, ``set_requires_all_reduce(False)`` also accumulates gradients without an exchange. The overlap
with the backward pass needs modules that are reduced once per pass.
"""
