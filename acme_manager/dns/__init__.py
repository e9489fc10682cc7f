"""dns-01: where a record goes, which provider writes it, and when it is visible to the world.

An order gets its records once the servers that are asked show them, or DnsFailed with the reason. They are removed
however it ends, if necessary later, but not while another order needs them. A new secret counts at once.

Public modules: `solver` has a solver for each order; `preflight` and `lookup` check DNS before an order; `registry`,
`providers`, `credentials` and `plugin` are what the configuration can choose; `challenge` has the names of records.
Begin with `solver.py`.
"""
