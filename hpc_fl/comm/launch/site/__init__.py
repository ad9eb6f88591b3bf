"""The folder that ``hpc-fl run`` puts on PYTHONPATH: Python runs its sitecustomize.py before a script."""
