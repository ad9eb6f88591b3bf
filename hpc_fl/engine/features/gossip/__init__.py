"""Gossip: the parties mix their models over ``exchange.topology``, without a global model."""
