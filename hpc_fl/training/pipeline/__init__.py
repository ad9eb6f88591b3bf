"""A party's local step through a traced pipeline."""
