"""The building blocks that every other package uses. They know nothing of ranks, rounds or codecs.

A module as one flat buffer (``flat``), tensors over several devices (``multidevice``), events, logs and byte
counts (``telemetry``), named state and random numbers belong here.
"""
