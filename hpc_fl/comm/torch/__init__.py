"""The transport for torch.distributed's stores: TCP for host memory and control, NCCL for GPU tensors."""
