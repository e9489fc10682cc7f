"""The journal has what the setup can't observe: the files before each command, and the requests to the server."""
