"""`acme-manager`, the command-line client for administrators and developers.

The program uses only the server's public API, imports no shared code except `common.portable`, and runs on Linux, macOS
and Windows. Imports dominate the time of a command, so a command's module is loaded only when the command runs, and
Rich only when the output is a terminal.
"""
