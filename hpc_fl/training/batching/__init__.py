"""Planning the batches of local training, and bringing them to the device."""
