"""The limits on the scores that leave a site under secure aggregation."""
