"""Builders of a run's exchange: its transforms, codec, collective and aggregator."""
