"""Says what the user should know about a run that has been planned and built. Nothing here changes a run."""
