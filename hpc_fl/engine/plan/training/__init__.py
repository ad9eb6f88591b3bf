"""Decides how a party trains: its loss, its functions and its noise."""
