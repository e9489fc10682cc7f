"""The interactive commands, such as `status`, `renew` and `--import`. Start reading at `subcommands.py`."""
