"""Builders of a party's local training: its work, its executor and its evaluation."""
