"""Lets HTTP-01 challenges reach the server through this host's relay.

`relay_service` enables the relay, `routes` plans the web server's route to the relay, and `route_check` tests both.
"""
