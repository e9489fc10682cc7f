"""The agent, `acme-manager-client`: manages the certificates of one host, and never loses a certificate.

Each run inspects the disk and the server, makes a plan, and applies the plan. A certificate that another host lists,
or that a service's configuration refers to, is not removed. While no server responds, nothing is changed.

`cli` is the entry point. It starts the service (`run/daemon.py`), a command (`operations`) or the setup of a host
(`setup`). Start reading at `run/runner.py`, which performs a run, then `run/plan`, which has no side effects.
"""
