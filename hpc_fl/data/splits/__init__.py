"""Train/test splits, and the row indices and label distribution of a partition."""
