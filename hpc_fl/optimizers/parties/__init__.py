"""Federated learning in your own training loop, where a party is several ranks that train with DDP or FSDP2.

A party is an island of :mod:`hpc_fl.optimizers.diloco`, and a round is one outer step of a schedule with a
single fragment and no delay. This package adds only what makes islands federated parties.

| Module | Job |
|---|---|
| ``fedavg``, ``mesh`` | :class:`FedAvg` and :func:`party_mesh`, which users call |
| ``settings`` | The codec, strategy and graph, as in ``train`` |
| ``rounds`` | The outer loop that DiLoCo also uses, with one of the two kinds of streams |
| ``streams``, ``gossip_streams`` | The weights and a round with a server optimiser; a round of gossip |
| ``checkpoint`` | A party's whole training state in ``torch.distributed.checkpoint`` |
"""
