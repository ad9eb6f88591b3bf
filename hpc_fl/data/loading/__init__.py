"""Reading batches on demand, in a rank or in its worker processes."""
