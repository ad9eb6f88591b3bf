"""Gossip, privacy and elastic runs. Each folder imports the engine's core, which imports none of them."""
