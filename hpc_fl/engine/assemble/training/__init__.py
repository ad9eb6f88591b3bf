"""Builders of a party's local training: its loss, optimiser, executor and evaluation."""
