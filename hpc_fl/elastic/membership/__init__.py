"""The membership of an elastic run: which workers form the group, and when the group changes.

A *worker* is a process with a lasting name. A *generation* is one group of workers with a transport.
:mod:`.base` has the interface. Its backends are :mod:`.ulfm` for MPI on one machine, and :mod:`.worker`
with :mod:`.coordinator` for any number of hosts.
"""
