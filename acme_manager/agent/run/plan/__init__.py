"""Plans the steps of a run from the configuration, the server's list and the files on disk. Has no side effects.

Anything uncertain (a server that does not respond, a file that can't be read) leads to `KEEP`. Only certificates that
this agent created, according to its state file, are ever planned for deletion.

Start reading at `planner.py`.
"""
