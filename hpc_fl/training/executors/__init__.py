"""The executors, which run the local steps of a rank's parties."""
