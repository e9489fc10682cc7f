"""Solves dns-01 challenges: locates each TXT record, writes it through a provider, and waits for propagation.

An order continues once the queried name servers return its records, or fails with DnsFailed and the reason. The records
are removed whatever the order's outcome, later if necessary, but not while another order needs them. A changed secret
applies immediately.

Public modules: `solver_factory` creates a `solver` for each order; `preflight` and `lookup` check DNS before an order;
`registry`, `providers`, `credentials` and `plugin` define the choices of the configuration; `challenge` computes the
names of records; `propagation` and `removal_check` report what the name servers show. Begin with `solver.py`.
"""
