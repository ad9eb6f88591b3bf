"""Opens a run's data, and builds its parties from them."""
