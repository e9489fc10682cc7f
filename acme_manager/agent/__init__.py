"""`acme-manager-client`: looks after the certificates of one host, and never loses one.

Each run looks at the disk and the server, makes a plan, and carries it out. What another host lists or a service's
settings name is not removed, and while no server answers, everything stays as it is.

The doors: `agent` is the service, and `subcommands` answer people; `flags` say what both do, and `run` does it. For
`setup`, there is `new_host`, and the parts of `config` and `server` that it reads. Begin with `run.py`, then
`planning.py`, which is pure.
"""
