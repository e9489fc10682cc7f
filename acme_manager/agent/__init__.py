"""The agent, `acme-manager-client`: manages the certificates of one host, and never loses a certificate.

Each run inspects the disk and the server, makes a plan, and applies the plan. A certificate that another host lists,
or that a service's configuration refers to, is not removed. While no server responds, nothing is changed.

Public modules: `daemon` is the service, `subcommands` are the interactive commands, `flags` configures both, and `run`
performs a run. `setup` uses `new_host` and parts of `config` and `server`. Start reading at `run.py`, then
`planning`, which has no side effects.
"""
