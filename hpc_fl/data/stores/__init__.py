"""The stores that hold or stream the samples of a rank's parties."""
