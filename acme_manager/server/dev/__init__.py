"""Development mode (`--dev`): runs the production server with its own storage, CA and DNS server.

`run.run_dev_server` starts the parts. The rest of the program does not know about this mode: the mode writes a
configuration, loads it like any other, and passes it to the normal server.
"""
