"""The folder that ``hpc-fl run --as-horovod`` puts on PYTHONPATH, so that ``import horovod`` finds ours."""
