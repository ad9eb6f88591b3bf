"""A run's parties, and the stores that serve their samples during the rounds."""
