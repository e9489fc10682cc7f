"""The agent, `acme-manager-client`: manages the certificates of one host, and never loses a certificate.

Each run inspects the disk and the server, makes a plan, and applies the plan. A certificate that another host lists,
or that a service's configuration refers to, is not removed. While no server responds, nothing is changed.

`cli` is the entry point. It starts the service (`daemon.py`), an interactive command (`commands`) or the setup of
a host (`setup`). Start reading at `run.py`, which performs a run, then `planning`, which has no side effects.
"""
