"""Helpers that several tiers share: they start jobs and ranks, select cases, and provide example tasks."""
