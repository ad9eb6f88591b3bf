"""Dense float32 allreduce algorithms, and the automatic choice between them."""
