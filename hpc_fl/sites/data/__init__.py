"""The sites' joint preprocessing, alignment and comparison of their data."""
