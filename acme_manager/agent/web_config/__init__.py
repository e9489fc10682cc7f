"""Reads the configurations of nginx, Apache and HAProxy, without running these programs.

Each web server's module has a parser for one file, and a reader that follows includes and returns the TLS sites. Start
with `model.py`. Errors never quote a file, because any user can start a process that names a secret file as its
configuration. The readers block: call them in a thread.
"""
