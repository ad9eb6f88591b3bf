"""Elastic runs, which continue from memory when workers are lost or join.

Membership, the commit of each round, its replicas and the recovery loop belong here. State on disk belongs in
:mod:`hpc_fl.checkpoint`. The package itself imports nothing, so that launchers start quickly.

``docs/cluster/fault-tolerance.md`` lists the common faults. The rarer ones end as follows:

- Of two hosts that lose each other, one leaves. Of two equal halves, the first to reach the store continues.
- A worker whose long call holds the interpreter lock stays, because a small process answers its pings.
- A run fails after 10 regroupings without a round, if its start hangs on all workers, or if a host is down at
  the start and no spare can replace it.
- A worker that gets SIGTERM leaves after a commit and a checkpoint. It first trains one round with a spare,
  if too few would remain otherwise.
- On a full disk, training pauses for up to ``elastic.wait`` seconds. The run then exits with 75, and loses
  the rounds since the last checkpoint.
- If a kill, as for lack of memory, follows a party from worker to worker, the workers save the last commit
  before they try again. The log names the party and, except under ULFM, the signal.
"""
