"""Says what the user should know about a run."""
