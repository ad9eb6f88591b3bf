"""The exchange between the replicas of a model that FSDP2 has sharded (hybrid sharded data parallelism)."""
