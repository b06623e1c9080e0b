"""Benchmarks.

``python -m benchmarks`` compares kvbus with other systems. ``python -m benchmarks.scale`` simulates clusters of
large machines.

Each module of this package is a command, and so are the packages ``big_data``, ``everyday``, ``large_values``,
``request_cost``, ``scale``, ``storage`` and ``ycsb``. The other packages support the commands.

Use a Python that was built with profile-guided optimization, as those of the images, Debian and conda-forge are. The
default build of pyenv is 10 to 15 % slower. The ratios between systems also depend on the CPU model.

``benchmarks.big_data --cluster`` measures three nodes under 200 gets, puts, deletes and writes with TTLs per second. It
reports a load, a rolling restart, an outage, a rebuild and a join, checks every key, and reports a backup. Finally, it
times a dump, and a restore and a load into new clusters, without other requests.

``benchmarks.endurance`` starts the workloads of :mod:`benchmarks.loads.endurance` at fixed rates, without waiting for
earlier calls, and restarts each node halfway through. Its nodes have a short ``tombstone_grace_s`` and a small
``memory_budget``, so that collection starts and the caches fill within the first minutes. Only the ids of increments
still accumulate, because nodes keep them for up to two hours. The benchmark compares the last third of the run with the
middle third. A read that misses a session counts as ``DegradedMiss`` if the read or the write was degraded, and as
``LostSession`` otherwise. Unless ``--rate`` is given, the load is 0.7 times the sustainable rate S, which
:mod:`benchmarks.endurance_search` finds on a separate cluster. ``--spike`` adds two minutes at 3 S and the recovery.
:mod:`benchmarks.endurance_checks` has the conditions that decide the exit status.

``benchmarks.expiring_keys`` writes only new keys with a TTL, at a fixed rate, and checks that their removal keeps up.
"""
