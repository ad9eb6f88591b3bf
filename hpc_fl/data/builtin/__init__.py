"""The data sets that a configuration can name: digits, images, text and synthetic data."""
