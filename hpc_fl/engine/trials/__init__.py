"""Trial passes: the calls of a model before the first round that show how it behaves."""
